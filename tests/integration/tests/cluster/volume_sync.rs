//! Replication between two nodes: scrubbing, verified moves, resync, and consistency groups.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Instant;

use integration::{
    Host, LONG, Lab, MACHINE_IMAGE, MACHINE_MOUNT, eventually, import_machine, joined,
};

fn directory(host: &Host, volume: &str) -> PathBuf {
    host.data_dir().join("volumes").join(volume).join("_data")
}

/// The files of all copies on a standby.
fn objects(host: &Host) -> Vec<PathBuf> {
    let copies = fs::read_dir(host.data_dir().join("volumes/.copies")).into_iter().flatten();
    let dirs = copies.flatten().filter_map(|dir| dir.path().join(".copy/objects").read_dir().ok());
    dirs.flatten().flatten().map(|object| object.path()).collect()
}

fn wait_for_object(host: &Host, content: &[u8]) -> PathBuf {
    let is_equal = |object: &PathBuf| fs::read(object).is_ok_and(|own| own == content);
    eventually("an intact object", LONG, || Ok(objects(host).into_iter().find(is_equal))).unwrap()
}

/// Starts a task on `primary` with replicated volumes, each given by its name and its max-loss.
fn create(lab: &Lab, primary: &Host, volumes: &[(&str, &str)], program: &str) {
    import_machine(lab).unwrap();
    let mut mounts = Vec::new();
    for (name, max_loss) in volumes {
        primary.shoal(&["volume", "create", name]).unwrap().ok().unwrap();
        let is_known = || Ok(lab.host(1).volume_column(name, "Node")? == [primary.name()]);
        eventually("the volume", LONG, is_known).unwrap();
        let labels = format!("volume-label=shoal.copies=1,volume-label=shoal.max-loss={max_loss}");
        mounts.push(format!("--mount=source={name},target=/{name},{labels}"));
    }
    let mut words: Vec<&str> =
        "service create -d --name app --no-resolve-image".split(' ').collect();
    words.extend(mounts.iter().map(String::as_str));
    words.extend([MACHINE_MOUNT, MACHINE_IMAGE, "/bin/sh", "-c", program]);
    lab.host(1).shoal(&words).unwrap().ok().unwrap();
}

fn wait_for_copy(manager: &Host, volume: &str) {
    let is_whole = || Ok(manager.volume_column(volume, "Copy")?.concat().ends_with("old"));
    eventually("a whole copy", LONG, is_whole).unwrap();
}

/// The bytes of each sync that the host has sent.
fn sent_bytes(host: &Host) -> Vec<u64> {
    let bytes = |line: &str| line.split(" bytes=").nth(1)?.split(' ').next()?.parse().ok();
    host.log().lines().filter(|line| line.contains("sync confirmed")).filter_map(bytes).collect()
}

#[test]
fn a_damaged_copy_is_repaired_when_idle_and_before_a_move_and_the_old_directory_is_reused() {
    let lab = joined(1, 1).unwrap();
    let [first, second] = [1, 2].map(|number| lab.host(number));
    create(&lab, first, &[("data", "3s")], "trap exit TERM; sleep 999 & wait");
    // Larger than one period's share of scrubbing, so that the move has to find the damage.
    let table: Vec<u8> = (0..6_000_000u32).map(|at| (at % 251) as u8 + 1).collect();
    fs::write(directory(first, "data").join("table"), &table).unwrap();
    wait_for_copy(first, "data");

    fs::remove_file(wait_for_object(second, &table)).unwrap();
    let object = File::options().write(true).open(wait_for_object(second, &table)).unwrap();
    for offset in [1_000_000, 3_000_000, 5_000_000] {
        object.write_all_at(&[0; 4_096], offset).unwrap();
    }
    let moved = || first.shoal(&["volume", "move", "data", second.name()])?.ok().map(|_| true);
    eventually("the move", LONG, moved).unwrap();
    assert!(fs::read(directory(second, "data").join("table")).unwrap() == table);

    eventually("a sync to the old primary", LONG, || Ok(!sent_bytes(second).is_empty())).unwrap();
    assert_eq!(sent_bytes(second)[0], 0);
    wait_for_object(first, &table);
    assert_eq!(first.shoal(&["volume", "ls", "-q"]).unwrap().ok().unwrap(), "");
}

#[test]
fn the_volumes_of_a_task_are_copied_at_one_moment_and_at_the_shortest_period() {
    let lab = joined(1, 1).unwrap();
    let [standby, primary] = [1, 2].map(|number| lab.host(number));
    let program = "while :; do printf l >>/log/n; printf d >>/data/n; sleep 0.01; done";
    create(&lab, primary, &[("data", "3s"), ("log", "1h")], program);
    let length = |letter: u8| {
        let contents = objects(standby).into_iter().filter_map(|object| fs::read(object).ok());
        contents.filter(|content| content.first() == Some(&letter)).map(|all| all.len()).sum()
    };
    eventually("both copies", LONG, || Ok(length(b'l') > 0 && length(b'd') > 0)).unwrap();
    let first: usize = length(b'l');
    eventually("another sync", LONG, || Ok(length(b'l') > first)).unwrap();
    primary.pull_plug().unwrap();
    // The standby may still be applying the last sync.
    eventually("the same moment", LONG, || {
        let [log, data] = b"ld".map(length);
        anyhow::ensure!((data..=data + 1).contains(&log), "log {log}, data {data}");
        Ok(true)
    })
    .unwrap();
}

#[test]
fn a_volume_that_is_being_written_is_synced_long_before_its_period_ends() {
    let lab = joined(1, 1).unwrap();
    let primary = lab.host(2);
    let began = Instant::now();
    create(&lab, primary, &[("data", "1h")], "while :; do printf d >>/data/n; sleep 0.05; done");

    // The policy's period alone allows one sync at the start, and one every ten seconds.
    eventually("more syncs than the period explains", LONG, || {
        Ok(sent_bytes(primary).len() as u64 > 2 + began.elapsed().as_secs() / 10)
    })
    .unwrap();
}

#[test]
fn a_restarted_standby_reports_its_damaged_state_until_the_primary_repairs_it() {
    let lab = joined(1, 2).unwrap();
    let [manager, primary, standby] = [1, 2, 3].map(|number| lab.host(number));
    manager.shoal(&["node", "update", "--availability", "drain", "h1"]).unwrap().ok().unwrap();
    create(&lab, primary, &[("data", "1h")], "trap exit TERM; sleep 999 & wait");
    fs::write(directory(primary, "data").join("table"), "rows").unwrap();
    let state = wait_for_object(standby, b"rows").parent().unwrap().with_file_name("state");
    let find_name = || Ok(fs::read(&state)?.windows(5).position(|name| name == b"table"));
    eventually("the committed sync", LONG, find_name).unwrap();

    primary.freeze().and_then(|()| standby.kill()).unwrap();
    let at = find_name().unwrap().unwrap() as u64;
    File::options().write(true).open(&state).unwrap().write_all_at(b"c", at).unwrap();
    standby.start().unwrap();
    let is_reported = || Ok(standby.log().contains("the copy is damaged"));
    eventually("the report", LONG, is_reported).unwrap();

    primary.thaw().unwrap();
    eventually("the repair", LONG, find_name).unwrap();
    let is_sound = || Ok(!manager.volume_column("data", "Status")?.concat().contains("damaged"));
    eventually("the end of the report", LONG, is_sound).unwrap();
}
