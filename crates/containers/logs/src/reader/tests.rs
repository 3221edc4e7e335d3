//! Tests the reader on files that the shim's writer has made.

use std::os::unix::fs::FileExt;

use base::{IdGenerator, Timestamp};
use interfaces::runtime::LogStream;
use shim::logfile::{LogWriter, OutputStream, file_path};

use super::*;

const MILLI: u64 = 1_000_000;

fn read(path: &Path, options: &LogOptions) -> Vec<String> {
    let mut reader = LogReader::open(path, options).unwrap();
    let mut lines = Vec::new();
    while let batch @ [_, ..] = &reader.next_batch().unwrap()[..] {
        lines.extend_from_slice(batch);
    }
    lines.extend(reader.finish(Writer::Gone).unwrap());
    let text = |line: &LogLine| {
        let text = String::from_utf8(line.data.to_vec()).unwrap();
        assert_eq!(line.stream == LogStream::Gap, text.starts_with("shoal: "));
        text
    };
    lines.iter().map(text).collect()
}

/// Line N is `N`, and is written at N ms.
fn numbered(lines: u64, file_bytes: u64, files: u32) -> (tempfile::TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("output.log");
    let mut writer = LogWriter::open(&path, file_bytes, files).unwrap();
    for number in 1..=lines {
        writer.push(OutputStream::Stdout, format!("{number}\n").as_bytes(), number * MILLI);
    }
    (dir, path)
}

fn grep(pattern: &str) -> LogOptions {
    LogOptions { grep: Some(pattern.to_owned()), ..LogOptions::default() }
}

#[test]
fn any_options_select_what_a_plain_filter_does() {
    const WORDS: [&str; 8] = ["error", "Error", "\"a\"", "c:\\b", "é", "\t", "stdout", "7"];
    const PATTERNS: [&str; 10] =
        ["error", "(?i)ERROR", "\"a", r"\\b", "é|7", r"\t", "^stdout", "7$", r"\d \w+", "log|n"];
    for seed in 1..=12 {
        let mut random = IdGenerator::new(seed);
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("output.log");
        let mut writer = LogWriter::open(&path, 4096 << (seed % 8), 100).unwrap();
        let mut now = 1;
        let mut all = Vec::new();
        for _ in 0..random.random_below(4_000) {
            now += random.random_below(3);
            let words = (0..random.random_below(4)).map(|_| WORDS[random.random_below(8) as usize]);
            let line = Vec::from_iter(words).join(" ") + "\n";
            writer.push(OutputStream::Stdout, line.as_bytes(), now * MILLI);
            all.push((now, line));
        }

        for _ in 0..20 {
            let mut maybe =
                |below: u64| (random.random_below(2) == 0).then(|| random.random_below(below));
            let options = LogOptions {
                follow: false,
                tail: maybe(60).map(|root| root * root),
                since: maybe(now + 2).map(Timestamp),
                until: maybe(now + 2).map(Timestamp),
                grep: maybe(10).map(|at| PATTERNS[at as usize].to_owned()),
            };
            let pattern = options.grep.as_ref().map(|it| regex_lite::Regex::new(it).unwrap());
            let selected = all.iter().filter(|(at, line)| {
                options.since.is_none_or(|since| *at >= since.0)
                    && options.until.is_none_or(|until| *at <= until.0)
                    && pattern.as_ref().is_none_or(|it| it.is_match(&line[..line.len() - 1]))
            });
            let mut expected = Vec::from_iter(selected.map(|(_, line)| line.clone()));
            let surplus =
                options.tail.map_or(0, |tail| expected.len().saturating_sub(tail as usize));
            expected.drain(..surplus);
            assert!(read(&path, &options) == expected, "seed {seed}: {options:?}");
        }
    }
}

#[test]
fn a_search_finds_a_long_line_as_a_whole() {
    let (_dir, path) = numbered(10, 0, 1);
    let line = format!("{}needle{}\n", "a".repeat(16 * 1024 - 3), "b".repeat(200_000));
    let mut writer = LogWriter::open(&path, 0, 1).unwrap();
    for text in [line.replace("needle", "noodle"), line.clone(), "end\n".into()] {
        writer.push(OutputStream::Stdout, text.as_bytes(), 11 * MILLI);
    }
    assert!(read(&path, &grep("needle")).concat() == line);

    let line = format!("HEAD{}\n", "c".repeat(40_000));
    writer.push(OutputStream::Stdout, line.as_bytes(), 12 * MILLI);
    for tail in [1, 2] {
        let found = read(&path, &LogOptions { tail: Some(tail), ..grep("HEAD") });
        assert!(found.concat() == line, "--tail {tail}");
    }
}

#[test]
fn damage_leaves_one_mark_for_every_reader_of_that_time() {
    for (filling, length) in [(0, 8 * 1024), (0, 300 * 1024), (b'\n', 3)] {
        let (_dir, path) = numbered(10_000, 0, 1);
        let file = std::fs::File::options().write(true).open(&path).unwrap();
        file.write_all_at(&vec![filling; length], 100_060).unwrap();

        let marks = |options: &LogOptions| {
            read(&path, options).iter().filter(|line| line.contains("damaged")).count()
        };
        let since = |at| LogOptions { since: Some(Timestamp(at)), ..LogOptions::default() };
        let until = |at| LogOptions { until: Some(Timestamp(at)), ..LogOptions::default() };
        let last_match = LogOptions { tail: Some(9), ..grep("none") };
        let all = [since(1), since(9_000), until(100), grep("none"), last_match];
        assert_eq!(all.each_ref().map(marks), [1, 0, 0, 1, 1], "{length} bytes");
    }
}

#[test]
fn rotation_leaves_a_mark_if_earlier_lines_are_requested() {
    let (_dir, path) = numbered(1_000, 4096, 2);
    let is_marked = |options: LogOptions| read(&path, &options)[0].contains("earlier lines");
    let tail = |count| LogOptions { tail: Some(count), ..LogOptions::default() };
    let since = |at| LogOptions { since: Some(Timestamp(at)), ..LogOptions::default() };
    let all = [LogOptions::default(), tail(500), since(5), grep("none"), tail(5), since(990)];
    assert_eq!(all.map(is_marked), [true, true, true, true, false, false]);
}

#[test]
fn a_follower_that_rotation_overtakes_gets_a_mark() {
    for (files, lines, is_missing) in
        [(1, 1_000, true), (2, 1_000, true), (1, 70, false), (2, 120, false)]
    {
        let (_dir, path) = numbered(10, 4096, files);
        let mut reader = LogReader::open(&path, &LogOptions::default()).unwrap();
        let mut writer = LogWriter::open(&path, 4096, files).unwrap();
        writer.push(OutputStream::Stdout, &b"line\n".repeat(lines), 11 * MILLI);
        reader.next_batch().unwrap();
        let is_marked = reader.next_batch().unwrap()[0].stream == LogStream::Gap;
        assert_eq!(is_marked, is_missing, "{lines} lines in {files} files");
    }
}

#[test]
fn a_gap_in_the_middle_of_a_rotation_hides_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("output.log");
    let mut writer = LogWriter::open(&path, 4096, 20).unwrap();
    let mut push = |from: u32, to: u32| {
        for number in from..to {
            writer.push(OutputStream::Stdout, format!("{number}\n").as_bytes(), 0);
        }
    };
    push(0, 50);
    let mut reader = LogReader::open(&path, &LogOptions::default()).unwrap();
    let mut seen = reader.next_batch().unwrap().len();
    push(50, 400);
    // Simulates a rotation in progress: the third file is missing.
    std::fs::rename(file_path(&path, 2), dir.path().join("aside")).unwrap();
    assert!(file_path(&path, 3).exists());
    let all = open_all(&path).unwrap();
    let newest_two_and_older = all.len();
    std::fs::rename(dir.path().join("aside"), file_path(&path, 2)).unwrap();
    assert_eq!(open_all(&path).unwrap().len(), newest_two_and_older + 1);
    loop {
        let batch = reader.next_batch().unwrap();
        if batch.is_empty() {
            break;
        }
        seen += batch.len();
    }
    assert_eq!(seen, 400);
}
