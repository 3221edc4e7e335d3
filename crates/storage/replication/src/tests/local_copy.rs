//! Tests of local copies of large sparse files, and of the limits of a local copy.

use super::*;

const TIB: u64 = 1 << 40;

fn read_at(path: &Path, offset: u64) -> [u8; 4] {
    let mut bytes = [0; 4];
    File::open(path).unwrap().read_exact_at(&mut bytes, offset).unwrap();
    bytes
}

#[test]
fn holes_do_not_count_toward_the_size_limit_of_a_local_copy() {
    let pair = Pair::new(false);
    fs::write(pair.primary.join("rows"), "rows").unwrap();
    let disk = File::create(pair.primary.join("disk")).unwrap();
    disk.write_all_at(b"gone", TIB).unwrap();
    disk.set_len(2 * TIB).unwrap();
    assert_eq!(LocalCopy::find_obstacle(&pair.primary), None);

    let scratch = pair.dir.path().join("scratch");
    let copy = LocalCopy::new(pair.primary.clone(), &scratch).unwrap().catch_up().unwrap();
    disk.set_len(0).unwrap();
    disk.write_all_at(b"head", 0).unwrap();
    disk.write_all_at(b"tail", 3 * TIB).unwrap();

    let dest = scratch.join("dest");
    assert_eq!(copy.finish(&dest).unwrap(), LocalCopy::fingerprint(&pair.primary).unwrap());
    let copied = dest.join("disk");
    assert_eq!([0, TIB, 3 * TIB].map(|at| read_at(&copied, at)), [*b"head", [0; 4], *b"tail"]);
    let metadata = copied.metadata().unwrap();
    assert_eq!(metadata.len(), 3 * TIB + 4);
    assert!(metadata.blocks() * 512 < PIECE_BYTES, "the holes were filled");
    assert_eq!(fs::read(dest.join("rows")).unwrap(), b"rows");
}

#[test]
fn a_file_may_become_sparse_and_small_again_between_passes() {
    let pair = Pair::new(false);
    let file = File::create(pair.primary.join("disk")).unwrap();
    let scratch = pair.dir.path().join("scratch");
    let mut copy = LocalCopy::new(pair.primary.clone(), &scratch).unwrap();
    for size in [PIECE_BYTES, TIB] {
        file.write_all_at(b"gone", 0).unwrap();
        file.set_len(size).unwrap();
        copy = copy.catch_up().unwrap();
    }
    file.set_len(0).unwrap();
    file.write_all_at(b"tail", PIECE_BYTES - 4).unwrap();

    let dest = scratch.join("dest");
    copy.finish(&dest).unwrap();
    assert_eq!(described(&dest), described(&pair.primary));
}

#[test]
fn a_limit_is_found_without_copying() {
    let pair = Pair::new(false);
    for number in 0..=2048 {
        File::create(pair.primary.join(number.to_string())).unwrap().set_len(1 << 30).unwrap();
    }
    let obstacle = LocalCopy::find_obstacle(&pair.primary).unwrap();
    assert!(obstacle.contains("2 TiB"), "{obstacle}");
}
