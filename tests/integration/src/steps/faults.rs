//! Fills a host's disk, and picks repeatable moments for faults.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::Host;

/// A pseudo-random number below `limit`, the same in every run.
pub fn below(state: &mut u64, limit: u64) -> u64 {
    *state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
    (*state >> 33) % limit
}

/// A small file system under a host's data directory, which is removed with the test.
pub struct SmallDisk<'a>(&'a Host);

impl<'a> SmallDisk<'a> {
    pub fn below(host: &'a Host, megabytes: u32) -> Self {
        fs::create_dir_all(host.data_dir()).unwrap();
        let size = format!("size={megabytes}m");
        let path = host.data_dir();
        mount(&["-t", "tmpfs", "-o", &size, "tmpfs"], &path);
        Self(host)
    }

    /// Fills it to the last byte.
    pub fn fill(&self) {
        let path = self.0.data_dir().join("filler");
        // The write is meant to fill the disk, so it fails.
        drop(fs::write(path, vec![1; 512 << 20]));
    }

    pub fn free_space(&self) {
        fs::remove_file(self.0.data_dir().join("filler")).unwrap();
    }
}

fn mount(options: &[&str], path: &Path) {
    let status = Command::new("mount").args(options).arg(path).status().unwrap();
    assert!(status.success());
}
