//! Backups that can be left unattended: groups, verification, missing shares and lost nodes.

use std::fs;
use std::path::PathBuf;

use integration::steps::advice::follow_advice;
use integration::steps::cli::run;
use integration::{
    Host, LONG, Lab, MACHINE_IMAGE, MACHINE_MOUNT, eventually, import_machine, joined,
};

/// Notes outside the volumes what each task finds, and then counts in both, `data` first.
const COUNTER: &str = "n=$(tail -n 1 /log/n); echo ${n:-empty} >>/said/starts; trap exit TERM; \
    while n=$((n+1)); echo $n >>/data/n; echo $n >>/log/n; do sleep 0.01; done";

fn refused(host: &Host, line: &str, words: &str) {
    let error = host.shoal(&line.split(' ').collect::<Vec<_>>()).unwrap().failure().unwrap();
    assert!(error.contains(words), "{line}: {error}");
}

fn directory(host: &Host, volume: &str) -> PathBuf {
    host.data_dir().join("volumes").join(volume).join("_data")
}

fn count(host: &Host, volume: &str) -> usize {
    fs::read_to_string(directory(host, volume).join("n")).map_or(0, |text| text.lines().count())
}

/// Waits for so many starts of the task, and returns what each found.
fn starts(lab: &Lab, wanted: usize) -> Vec<String> {
    let read = || fs::read_to_string(lab.folder().join("said/starts")).unwrap_or_default();
    eventually("the task's start", LONG, || Ok(read().lines().count() >= wanted)).unwrap();
    read().lines().map(str::to_owned).collect()
}

fn wait_for_status(manager: &Host, words: &str) {
    eventually(words, LONG, || {
        let output = manager.volume_column("data", "Status")?.concat();
        anyhow::ensure!(output.contains(words), "{output}");
        Ok(true)
    })
    .unwrap();
}

/// Starts `app` on the worker of a new cluster, with the volumes `data` and `log`.
fn start(labels_of_data: &[&str]) -> Lab {
    let lab = joined(1, 1).unwrap();
    let manager = lab.host(1);
    // A check command gets no mounts of the host, so the image needs a shell of its own.
    let shell = "for file in /bin/sh $(ldd /bin/sh | grep -o '/[^ ]*'); do \
                 install -D $file $0/machine/usr${file#/usr}; done";
    manager.inside("sh", &["-c", shell, lab.folder().to_str().unwrap()]).unwrap().ok().unwrap();
    import_machine(&lab).unwrap();
    fs::create_dir(lab.folder().join("said")).unwrap();
    let target = format!("shoal.backup={}/share", lab.folder().display());
    let mount = |name: &str, labels: &[&str]| {
        let head = format!("--mount=source={name},target=/{name}");
        [&[&*head, &target, "shoal.backup-schedule=0 0 29 2 *"], labels]
            .concat()
            .join(",volume-label=")
    };
    let output = format!("--mount=type=bind,source={}/said,target=/said", lab.folder().display());
    let mounts = [&mount("data", labels_of_data), &mount("log", &[]), &output, MACHINE_MOUNT];
    let head = ["service", "create", "-d", "--name=app", "--no-resolve-image", "--env=WORD=sound"];
    run(manager, "node update --availability pause h1");
    let rest = ["--label=shoal.follow-volume./said=off", MACHINE_IMAGE, "/bin/sh", "-c", COUNTER];
    manager.shoal(&[&head[..], &mounts, &rest].concat()).unwrap().ok().unwrap();
    eventually("the first writes", LONG, || Ok(count(lab.host(2), "log") > 0)).unwrap();
    run(manager, "node update --availability active h1");
    eventually("the first backup", LONG, || {
        Ok(manager.shoal(&["volume", "backup", "data"])?.ok()?.lines().count() == 2)
    })
    .unwrap();
    lab
}

#[test]
fn a_group_is_backed_up_and_restored_at_one_moment_and_only_in_its_own_repository() {
    let lab = start(&[]);
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    for name in ["data", "log"] {
        run(manager, &format!("volume restore {name} --as old-{name}"));
    }
    let saved = count(worker, "old-log");
    assert!((saved..=saved + 1).contains(&count(worker, "old-data")));

    let [share, down] = ["share", "away"].map(|name| lab.folder().join(name));
    fs::rename(&share, &down).unwrap();
    for command in ["backup", "backups", "restore"] {
        refused(manager, &format!("volume {command} data"), "mount the share");
    }
    assert!(!share.exists());
    run(manager, "volume backup --new-repository data");
    fs::rename(&share, lab.folder().join("second")).unwrap();
    fs::rename(&down, &share).unwrap();
    refused(manager, "volume backup data", "a different repository");
    refused(manager, "volume restore data --new-repository --at 48h", "the oldest backup is");
    assert_eq!(starts(&lab, 1), ["empty"], "a restore that fails stops no task");

    let output = run(manager, "volume restore log --new-repository");
    assert!(
        output.contains("B); the previous data is retained") && output.lines().count() == 2,
        "{output}"
    );
    assert_eq!(starts(&lab, 2)[1], saved.to_string());

    let retained =
        output.lines().next().unwrap().split([' ', ';']).find(|word| word.contains(".kept-"));
    assert_eq!(run(manager, &format!("volume use {}", retained.unwrap())).lines().count(), 2);
    let resumed: usize = starts(&lab, 3)[2].parse().unwrap();
    assert!(resumed > saved && count(worker, "data") >= resumed);

    // One disk is lost: the other volume goes back to the same moment, in one command.
    fs::rename(worker.data_dir().join("volumes/data"), lab.folder().join("gone")).unwrap();
    wait_for_status(manager, "its data is missing");
    run(manager, "volume restore data");
    assert_eq!(starts(&lab, 4)[3], saved.to_string());
    assert!(count(worker, "data") >= saved);

    let mount = format!("source=data,target=/data,volume-label=shoal.backup={}", down.display());
    run(manager, &format!("service update -d --mount-add {mount} app"));
    let earlier = format!("earlier backups of data went to {}", share.display());
    let is_noted = || Ok(manager.attempt("volume backups data")?.err.contains(&earlier));
    eventually("the new target", LONG, is_noted).unwrap();
    refused(manager, "volume restore data --only --at 48h", &earlier);
}

#[test]
fn a_backup_that_would_stay_on_the_volumes_disk_fails_or_warns() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let share = lab.folder().join("share");
    run(host, &format!("volume create --label shoal.backup={}/db data", share.display()));
    eventually("the first attempt", LONG, || {
        let error = host.shoal(&["volume", "backup", "data"])?.failure()?;
        Ok(error.contains("share does not exist: mount the share"))
    })
    .unwrap();
    assert!(!share.exists());

    fs::create_dir(&share).unwrap();
    let warning = "is on the volume's own file system";
    let back_up = |options: &[&str]| {
        let output = host.shoal(&[&["volume", "backup", "data"], options].concat()).unwrap();
        let stderr = output.err.clone();
        assert!(!output.ok().unwrap().contains(warning));
        stderr
    };
    assert!(back_up(&[]).contains(warning));
    wait_for_status(host, warning);

    let other_disk = tempfile::tempdir_in("/dev/shm").unwrap();
    fs::rename(&share, lab.folder().join("first")).unwrap();
    std::os::unix::fs::symlink(other_disk.path(), &share).unwrap();
    assert_eq!(back_up(&["--new-repository"]), "");
    assert!(!host.volume_column("data", "Status").unwrap().concat().contains(warning));
}

#[test]
fn a_check_command_sees_the_restored_group_and_cannot_touch_the_live_data() {
    let check = "shoal.backup-verify-command=test -s /log/n && test ! -e /said/starts \
                 && : >/data/touched && read word </data/word && echo found $word \
                 && test $word = $WORD";
    let lab = start(&[check]);
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    let back_up = |word: &str| {
        fs::write(directory(worker, "data").join("word"), format!("{word}\n")).unwrap();
        run(manager, "volume backup data");
    };
    back_up("rotten");
    refused(manager, "volume verify data", "exit code 1: found rotten");
    assert_eq!(manager.volume_column("data", "Verified").unwrap(), ["never"]);
    back_up("sound");
    wait_for_status(manager, "not verified");
    assert!(follow_advice(&lab, manager, "backup-failed").contains("passed its check"));
    assert!(run(manager, "volume ls --cluster").contains(" ago, verified "));
    assert!(!directory(worker, "data").join("touched").exists());
    assert_eq!(fs::read_dir(worker.data_dir().join("volumes/.scratch")).unwrap().count(), 0);

    let newest = run(manager, "volume backups data -q").lines().last().unwrap().to_owned();
    for file in fs::read_dir(lab.folder().join("share/snapshots")).unwrap().flatten() {
        if file.file_name().to_string_lossy().starts_with(&newest) {
            fs::write(file.path(), "").unwrap();
        }
    }
    refused(manager, "volume verify data", "is missing or damaged");
    assert_eq!(starts(&lab, 1).len(), 1);
}

#[test]
fn one_command_restores_the_volumes_of_a_node_that_is_down() {
    let lab = start(&[]);
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    worker.pull_plug().unwrap();
    wait_for_status(manager, "h2 is down");
    assert_eq!(run(manager, "volume backups data -q").lines().count(), 1);
    assert!(run(manager, "volume restore log --as look").contains("it is on h1"));
    run(manager, "volume restore data");
    assert_eq!(starts(&lab, 2), ["empty".to_owned(), count(manager, "look").to_string()]);
    run(manager, "volume backup data");
}

#[test]
fn a_backup_on_a_share_that_hangs_can_be_cancelled_and_holds_up_no_move() {
    let lab = start(&[]);
    let manager = lab.host(1);
    refused(manager, "volume backup --cancel data", "is not being backed up");
    // Opening a FIFO blocks, as any call to a hung share does.
    let config = lab.folder().join("share/config");
    fs::remove_file(&config).unwrap();
    manager.inside("mkfifo", &[config.to_str().unwrap()]).unwrap().ok().unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| refused(manager, "volume backup data", "cancelled by a user"));
        wait_for_status(manager, "is being backed up");
        assert_eq!(run(manager, "volume backup --cancel log").lines().count(), 2);
    });
    run(manager, "volume move data h1");
    assert!(count(manager, "data") > 0);
}
