//! A program for a container that changes files in every known way until it is killed.
//!
//! Each file also gets plain writes, so it always has events. Otherwise a missed kind of write
//! would be hidden by reading the whole file.

use std::fs::{self, File};
use std::io::{Seek, SeekFrom, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::ptr::null_mut;

/// The methods, which also name their files. The disk completes `async` writes even during a
/// freeze.
pub(crate) const WRITE_METHODS: [&str; 19] = [
    "plain",
    "append",
    "direct",
    "async-aio",
    "async-uring",
    "map-kept",
    "map-brief",
    "map-late",
    "truncate",
    "hole",
    "zero",
    "collapse",
    "insert",
    "copy",
    "clone",
    "sendfile",
    "splice",
    "rename",
    "anew",
];

pub(crate) const FILE_BYTES: usize = 64 * BLOCK;
const BLOCK: usize = 8192;

#[repr(align(8192))]
struct Block([u8; BLOCK]);

struct Scribbler {
    block: Box<Block>,
    source: File,
    kept: *mut u8,
    aio: u64,
}

/// Prints each write method once, when the kernel has accepted it.
pub(crate) fn run() -> ! {
    std::env::set_current_dir("/v").unwrap();
    WRITE_METHODS.iter().for_each(|way| fs::write(way, vec![1; FILE_BYTES]).unwrap());
    let kept = map(open("map-kept", 0).as_raw_fd(), FILE_BYTES, 0, libc::PROT_WRITE);
    let block = Box::new(Block([0; BLOCK]));
    let source = open("source", 0);
    let mut scribbler = Scribbler { block, source, kept, aio: 0 };
    let mut dice = 7u64;
    // SAFETY: the kernel writes one number.
    unsafe { libc::syscall(libc::SYS_io_setup, 1, &raw mut scribbler.aio) };
    let mut taken = std::collections::BTreeSet::new();
    loop {
        for way in WRITE_METHODS {
            dice = dice.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            scribbler.block.0.fill((dice >> 56) as u8);
            scribbler.source.write_all_at(&scribbler.block.0, 0).unwrap();
            if scribbler.change(way, (dice >> 33) as usize % 60 * BLOCK) && taken.insert(way) {
                println!("{way}");
            }
            open(way, 0).write_all_at(&dice.to_le_bytes(), FILE_BYTES as u64 - 8).unwrap();
        }
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
}

impl Scribbler {
    fn change(&self, way: &str, at: usize) -> bool {
        let is_direct = way == "direct" || way.starts_with("async");
        let mut file = open(way, if is_direct { libc::O_DIRECT } else { 0 });
        let fd = file.as_raw_fd();
        let from = self.source.as_raw_fd();
        let bytes = &self.block.0;
        let mut offset = at as i64;
        let address = bytes.as_ptr() as u64;
        file.seek(SeekFrom::Start(at as u64)).unwrap();
        // SAFETY: the calls get open files, and memory that outlives them; maps lie within files.
        unsafe {
            let allocate = |mode| libc::fallocate(fd, mode, at as i64, BLOCK as i64) == 0;
            match way {
                "plain" | "direct" => file.write_all(bytes).is_ok(),
                "append" => open(way, libc::O_APPEND).write_all(&bytes[..777]).is_ok(),
                "async-aio" => {
                    let write =
                        [0, 0, (fd as u64) << 32 | 1, address, BLOCK as u64, at as u64, 0, 0];
                    let all = [&raw const write];
                    let mut done = [0u64; 4];
                    let sent = libc::syscall(libc::SYS_io_submit, self.aio, 1u64, &raw const all);
                    let call = libc::SYS_io_getevents;
                    while sent == 1
                        && libc::syscall(call, self.aio, 1u64, 1u64, &raw mut done, 0u64) < 1
                    {
                    }
                    done[2] == BLOCK as u64
                }
                "async-uring" => uring(fd, at as u64, address),
                "map-kept" => self.kept.add(at).replace(bytes[0]) != bytes[0],
                "map-brief" | "map-late" => {
                    let access = if way == "map-late" { 0 } else { libc::PROT_WRITE };
                    let memory = map(fd, BLOCK, offset, access);
                    libc::mprotect(memory.cast(), BLOCK, libc::PROT_READ | libc::PROT_WRITE);
                    memory.write(bytes[0]);
                    libc::munmap(memory.cast(), BLOCK) == 0
                }
                "truncate" => file.write_all(bytes).and(file.set_len(at as u64 + 100)).is_ok(),
                "hole" => allocate(libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE),
                "zero" => allocate(libc::FALLOC_FL_ZERO_RANGE),
                "collapse" => allocate(libc::FALLOC_FL_COLLAPSE_RANGE),
                "insert" => allocate(libc::FALLOC_FL_INSERT_RANGE),
                "copy" => libc::copy_file_range(from, &mut 1, fd, &raw mut offset, 999, 0) > 0,
                "clone" => {
                    libc::ioctl(fd, libc::FICLONERANGE, [from as usize, 0, BLOCK, at].as_ptr()) == 0
                }
                "sendfile" => libc::sendfile(fd, from, &mut 0, BLOCK) > 0,
                "splice" => {
                    let (reader, mut writer) = std::io::pipe().unwrap();
                    writer.write_all(&bytes[..999]).unwrap();
                    libc::splice(reader.as_raw_fd(), null_mut(), fd, &raw mut offset, 999, 0) > 0
                }
                "rename" => fs::write("next", bytes).and(fs::rename("next", way)).is_ok(),
                _ => {
                    drop(file);
                    fs::remove_file(way).and(open(way, 0).write_all_at(bytes, at as u64)).is_ok()
                }
            }
        }
    }
}

/// Writes a block from a kernel thread, through an io_uring with one entry.
fn uring(file: i32, at: u64, address: u64) -> bool {
    let mut params = [0u32; 30];
    // SAFETY: the offsets are the kernel's own, within the first page of its ring.
    unsafe {
        let fd = libc::syscall(libc::SYS_io_uring_setup, 1, &raw mut params) as i32;
        if fd < 0 {
            return false;
        }
        let [ring, entry] = [0, 0x1000_0000].map(|offset| map(fd, 4096, offset, libc::PROT_WRITE));
        let field = |index: usize| ring.add(params[index] as usize).cast::<u32>();
        let submitted = field(11);
        let completed = field(21);
        let results = field(25);
        // IORING_OP_WRITE with IOSQE_ASYNC.
        entry.cast::<[u64; 4]>().write([
            (file as u64) << 32 | 16 << 8 | 23,
            at,
            address,
            BLOCK as u64,
        ]);
        submitted.write_volatile(1);
        while completed.read_volatile() == 0 {
            libc::syscall(libc::SYS_io_uring_enter, fd, 1, 1, 1, 0u64, 0u64);
        }
        let written = results.add(2).read_volatile();
        libc::munmap(ring.cast(), 4096);
        libc::munmap(entry.cast(), 4096);
        libc::close(fd);
        written == BLOCK as u32
    }
}

/// Opens the file, and retries without `flags` if the file system rejects them.
fn open(name: &str, flags: i32) -> File {
    let mut options = File::options();
    options.read(true).write(true).create(true).truncate(false);
    options.clone().custom_flags(flags).open(name).or_else(|_| options.open(name)).unwrap()
}

fn map(fd: i32, length: usize, offset: i64, access: i32) -> *mut u8 {
    let access = libc::PROT_READ | access;
    // SAFETY: a new mapping.
    let memory = unsafe { libc::mmap(null_mut(), length, access, libc::MAP_SHARED, fd, offset) };
    assert_ne!(memory, libc::MAP_FAILED);
    memory.cast()
}
