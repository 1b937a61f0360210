//! Size, age, number and compression of log files.
#![allow(clippy::unwrap_used)]

use std::io::Read;

use super::*;

/// The names of all files in a directory.
fn listing(directory: &Path) -> Vec<String> {
    let mut names: Vec<String> = fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

fn at(day: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + DAY * u32::try_from(day).unwrap()
}

/// Full files of the first `days` days of 1970, and names that only look like them.
fn filled(days: u64) -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    for day in 0..days {
        let name = format!("a-{}.log", timestamp(at(day), false));
        fs::write(directory.path().join(name), format!("day {day}\n")).unwrap();
    }
    for other in ["a.log", "a-b.log", "a-1970-01-01T00-00-00.log", "ab-1970-01-01T00-00-00.000.log"] {
        fs::write(directory.path().join(other), "").unwrap();
    }
    directory
}

/// The days of the remaining full files, with `.gz` for compressed ones.
fn left(directory: &Path) -> Vec<String> {
    let names = Names::of(Path::new("a.log"));
    let full = listing(directory).into_iter().filter(|name| names.timestamp(name).is_some());
    full.map(|name| name[10..12].to_owned() + if name.ends_with(".gz") { ".gz" } else { "" }).collect()
}

fn rules(max_bytes: u64) -> Rules {
    Rules { max_bytes, ..Rules::default() }
}

#[test]
fn a_full_file_is_rotated_and_no_line_is_cut_or_lost() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("deep/er/a.log");
    let mut log = Rotating::open(&path, rules(100)).unwrap();
    let line = |n: u32| format!("line {n:04}\n");
    // Ten bytes each: ten to a file, however many come at once.
    let text: String = (0..37).map(line).collect();
    log.write_all(&text.as_bytes()[..200]).unwrap();
    log.write_all(&text.as_bytes()[200..]).unwrap();
    let names = listing(path.parent().unwrap());
    assert_eq!(names.len(), 4, "{names:?}");
    assert_eq!(names[3], "a.log");
    let read = |name: &String| fs::read_to_string(path.with_file_name(name)).unwrap();
    assert_eq!(names.iter().map(|name| read(name).len()).collect::<Vec<_>>(), [100, 100, 100, 70]);
    assert_eq!(names.iter().map(read).collect::<String>(), text);
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);

    // Another process continues the last file.
    let mut log = Rotating::open(&path, rules(100)).unwrap();
    log.write_all(b"to the brim, thirty bytes long\n"[1..].as_ref()).unwrap();
    assert_eq!(fs::metadata(&path).unwrap().len(), 100);
    log.write_all(b"x\n").unwrap();
    assert_eq!(fs::read_to_string(&path).unwrap(), "x\n");
    assert_eq!(listing(path.parent().unwrap()).len(), 5);
}

#[test]
fn a_line_longer_than_the_limit_has_its_own_file() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("a");
    let mut log = Rotating::open(&path, rules(4)).unwrap();
    log.write_all(b"1\nlong line\n2\n3\n").unwrap();
    let names = listing(directory.path());
    let texts: Vec<String> =
        names.iter().map(|name| fs::read_to_string(directory.path().join(name)).unwrap()).collect();
    // `a` sorts before `a-…`.
    assert_eq!(texts, ["2\n3\n", "1\n", "long line\n"]);
}

#[test]
fn a_file_that_cannot_be_rotated_grows_and_a_removed_one_is_created_again() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("in/a.log");
    let mut log = Rotating::open(&path, rules(2)).unwrap();
    log.write_all(b"1\n").unwrap();
    fs::remove_file(&path).unwrap();
    log.write_all(b"2\n").unwrap();
    assert_eq!(
        (fs::read_to_string(&path).unwrap().as_str(), listing(path.parent().unwrap()).len()),
        ("2\n", 1)
    );
    // Without the directory there is neither the old file nor a new one.
    fs::rename(directory.path().join("in"), directory.path().join("out")).unwrap();
    log.write_all(b"3\n4\n").unwrap();
    assert_eq!(fs::read_to_string(directory.path().join("out/a.log")).unwrap(), "2\n3\n4\n");
}

#[test]
fn names_of_rotated_files_have_the_time() {
    let names = Names::of(Path::new("/var/log/etcd.log"));
    let now = SystemTime::UNIX_EPOCH + Duration::from_micros(1_795_153_562_123_456);
    let full = names.unused(now, false);
    assert_eq!(full, Path::new("/var/log/etcd-2026-11-20T05-46-02.123.log"));
    assert_eq!(names.timestamp("etcd-2026-11-20T05-46-02.123.log.gz"), Some("2026-11-20T05-46-02.123"));
    // The name has the local time, which differs by a day at most.
    let local = timestamp(now, true);
    assert_eq!(names.timestamp(&format!("etcd-{local}.log")), Some(local.as_str()));
    assert!(timestamp(now - DAY, false) < local && local < timestamp(now + DAY, false), "{local}");

    // Two in one millisecond do not overwrite each other, nor one that is compressed already.
    let directory = tempfile::tempdir().unwrap();
    let names = Names::of(&directory.path().join("a.log"));
    let name = |millis: &str| directory.path().join(format!("a-2026-11-20T05-46-02.{millis}.log"));
    fs::write(name("123"), "").unwrap();
    fs::write(gzip_path(&name("124")), "").unwrap();
    assert_eq!(names.unused(now, false), name("125"));
}

#[test]
fn the_newest_files_are_kept_and_other_files_are_not_touched() {
    let directory = filled(5);
    let path = directory.path().join("a.log");
    // One of them is being compressed.
    let newest = directory.path().join(format!("a-{}.log", timestamp(at(4), false)));
    fs::copy(&newest, gzip_path(&newest)).unwrap();
    let before = listing(directory.path()).len();
    clean_up(&path, &rules(1), at(1000));
    assert_eq!(listing(directory.path()).len(), before, "without limits all are kept");
    clean_up(&path, &Rules { max_files: Some(2), ..rules(1) }, at(1000));
    assert_eq!(left(directory.path()), ["04", "05", "05.gz"]);
    assert_eq!(listing(directory.path()).len(), before - 3);
}

#[test]
fn old_files_are_deleted() {
    let directory = filled(5);
    let path = directory.path().join("a.log");
    let rules = Rules { max_days: Some(2), ..rules(1) };
    clean_up(&path, &rules, at(4));
    assert_eq!(left(directory.path()), ["03", "04", "05"], "two days old is not too old");
    clean_up(&path, &rules, at(4) + Duration::from_millis(1));
    assert_eq!(left(directory.path()), ["04", "05"]);
    // An age beyond the beginning of time.
    clean_up(&path, &Rules { max_days: Some(u64::MAX), ..rules }, at(4));
    assert_eq!(left(directory.path()), ["04", "05"]);
}

#[test]
fn kept_files_are_compressed_and_an_incomplete_archive_is_replaced() {
    let directory = filled(3);
    let path = directory.path().join("a.log");
    let newest = directory.path().join(format!("a-{}.log", timestamp(at(2), false)));
    fs::write(gzip_path(&newest), "half").unwrap();
    clean_up(&path, &Rules { max_files: Some(2), compress: true, ..rules(1) }, at(1000));
    assert_eq!(left(directory.path()), ["02.gz", "03.gz"]);
    let mut text = String::new();
    flate2::read::GzDecoder::new(File::open(gzip_path(&newest)).unwrap()).read_to_string(&mut text).unwrap();
    assert_eq!(text, "day 2\n");
    assert_eq!(fs::read(&path).unwrap(), b"", "the log itself is left alone");
}

#[test]
fn old_files_are_cleaned_up_at_the_start_and_after_each_rotation() {
    let directory = filled(3);
    let path = directory.path().join("a.log");
    let mut log = Rotating::open(&path, Rules { max_files: Some(1), compress: true, ..rules(2) }).unwrap();
    log.write_all(b"1\n2\n3\n").unwrap();
    // In the end there is one compressed file. The thread needs some time for that.
    let done = |names: &[String]| names.len() == 1 && names[0].ends_with(".gz");
    let until = std::time::Instant::now() + Duration::from_secs(30);
    while !done(&left(directory.path())) {
        assert!(std::time::Instant::now() < until, "{:?}", listing(directory.path()));
        std::thread::yield_now();
    }
    assert_eq!(fs::read_to_string(&path).unwrap(), "3\n");
}
