//! Recognizes the placeholder that Git LFS stores instead of a file (see its specification).

const POINTER_BYTES_MAX: usize = 1_023;

/// Continues a sentence about a file.
pub const POINTER_PROBLEM: &str = "it is a Git LFS pointer, not the file's content: store the file \
                                   in Git itself, or run `git lfs pull` and deploy from there";

#[must_use]
pub fn is_pointer(content: &[u8]) -> bool {
    let text = std::str::from_utf8(content).ok().filter(|_| content.len() <= POINTER_BYTES_MAX);
    let mut lines = text.unwrap_or_default().lines();
    lines.next() == Some("version https://git-lfs.github.com/spec/v1")
        && lines.any(|line| line.starts_with("oid sha256:"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_pointer_counts() {
        let pointer = "version https://git-lfs.github.com/spec/v1\noid sha256:4d7a\nsize 12\n";
        assert!(is_pointer(pointer.as_bytes()));
        assert!(!is_pointer(format!("A pointer looks like this:\n{pointer}").as_bytes()));
        assert!(!is_pointer(format!("{pointer}{:1024}", "").as_bytes()));
    }
}
