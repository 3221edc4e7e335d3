//! Tests with files that age 1.1.1 and SOPS 3.13 have written.

use crate::{AgeKeys, DecryptError, decrypt, is_damaged_sops, is_encrypted};

const KEY: &str = include_str!("samples/key.txt");
const BINARY: &[u8] = include_bytes!("samples/binary.age");
const CHUNKS: &[u8] = include_bytes!("samples/chunks.age");
const DOTENV: &str = include_str!("samples/dotenv.sops");

fn open(file: &[u8]) -> Result<Vec<u8>, DecryptError> {
    decrypt(&AgeKeys::parse(KEY).unwrap(), file)
}

#[test]
fn files_of_the_real_tools_open_only_with_their_key() {
    let variables = b"A=one two\nEMPTY=\nB=\"x\\ny\"\nC_unencrypted=plain\n";
    let other = AgeKeys::parse(&AgeKeys::generate().unwrap()).unwrap();
    let check = |file: &[u8], content: &[u8]| {
        assert!(is_encrypted(file) && !is_encrypted(content));
        assert_eq!(open(file).unwrap(), content);
        assert_eq!(decrypt(&other, file), Err(DecryptError::WrongKey));
    };

    check(BINARY, b"hunter2");
    check(CHUNKS, &[0; 65_537]);
    check(include_bytes!("samples/armored.age"), b"hunter2");
    check(include_bytes!("samples/empty.age"), b"");
    check(include_bytes!("samples/binary.sops"), b"hunter2\xff\n");
    check(include_bytes!("samples/partial.sops"), variables);
    check(DOTENV.as_bytes(), variables);
}

#[test]
fn a_key_has_the_recipient_that_age_prints() {
    let recipient = AgeKeys::parse(KEY).unwrap().recipients().remove(0);
    assert!(KEY.contains(&format!("public key: {recipient}\n")));
    assert!(AgeKeys::parse(&recipient).is_err() && AgeKeys::parse("# none").is_err());
}

#[test]
fn a_changed_or_truncated_age_file_is_rejected() {
    for at in (0..BINARY.len()).step_by(7) {
        let mut changed = BINARY.to_vec();
        changed[at] ^= 1;
        assert!(open(&changed).is_err() && open(&BINARY[..at]).is_err(), "{at}");
    }
    assert_eq!(open(&CHUNKS[..CHUNKS.len() - 17]), Err(DecryptError::Damaged));
}

#[test]
fn an_edited_sops_file_is_rejected() {
    for (old, new) in [("=plain", "=other"), ("\nA=", "\n#A="), ("\nA=", "\nZ=")] {
        assert_eq!(open(DOTENV.replace(old, new).as_bytes()), Err(DecryptError::Damaged));
    }
}

#[test]
fn dotenv_values_are_the_ones_that_sops_prints() {
    assert_eq!(open(include_bytes!("samples/bool.sops")).unwrap(), b"DEBUG=true\n");
    assert_eq!(
        open(include_bytes!("samples/crlf.sops")).unwrap(),
        b"A=one\r\nB_unencrypted=two\r\n"
    );
    assert_eq!(open(DOTENV.replace('\n', "\r\n").as_bytes()), open(DOTENV.as_bytes()));
}

#[test]
fn variables_that_sops_took_for_a_comment_are_not_lost_silently() {
    assert_eq!(open(include_bytes!("samples/cr.sops")), Err(DecryptError::LinesInComment));
}

#[test]
fn a_file_that_windows_has_saved_again_is_still_decrypted() {
    for text in [DOTENV, include_str!("samples/armored.age")] {
        let marked = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let wide: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for file in [marked.as_bytes(), &wide] {
            assert!(is_encrypted(file));
            assert_eq!(open(file).unwrap(), open(text.as_bytes()).unwrap());
        }
    }
}

#[test]
fn key_groups_are_reported_as_unsupported() {
    assert_eq!(open(include_bytes!("samples/groups.sops")), Err(DecryptError::KeyGroups));
}

#[test]
fn other_sops_formats_are_rejected() {
    for file in [
        include_str!("samples/yaml.sops"),
        include_str!("samples/json.sops"),
        include_str!("samples/ini.sops"),
        include_str!("samples/data.sops"),
    ] {
        assert_eq!(open(file.as_bytes()), Err(DecryptError::UnsupportedFormat));
    }
}

#[test]
fn sops_values_without_their_metadata_are_not_plain_text() {
    for lost in ["sops_mac", "sops_lastmodified", "sops_"] {
        let lines: Vec<_> = DOTENV.lines().filter(|line| !line.starts_with(lost)).collect();
        assert!(is_damaged_sops(lines.join("\n").as_bytes()), "{lost}");
    }
    assert!(!is_damaged_sops(DOTENV.as_bytes()) && !is_damaged_sops(b"A=plain"));
}
