//! The fuzz target for age and SOPS files.

use encrypted_files::AgeKeys;

const KEY: &str = include_str!("../../../common/encrypted_files/src/samples/key.txt");
pub(crate) const SEEDS: [&[u8]; 3] = [
    include_bytes!("../../../common/encrypted_files/src/samples/empty.age"),
    include_bytes!("../../../common/encrypted_files/src/samples/binary.sops"),
    include_bytes!("../../../common/encrypted_files/src/samples/dotenv.sops"),
];

pub(crate) fn decrypt(bytes: &[u8]) {
    let keys = AgeKeys::parse(KEY).expect("the sample is a key");
    if encrypted_files::decrypt(&keys, bytes).is_ok() {
        assert!(encrypted_files::is_encrypted(bytes));
    }
}
