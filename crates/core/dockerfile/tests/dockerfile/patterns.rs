//! Wildcards and ignore files.

use dockerfile::{Glob, IgnorePatterns, parse_ignore_file};

/// The definition, by backtracking.
fn model(pattern: &[&str], text: &str) -> bool {
    let Some((first, rest)) = pattern.split_first() else { return text.is_empty() };
    (0..=text.len()).map(|at| text.split_at(at)).any(|(head, tail)| {
        let fits = match *first {
            "a*" => head.starts_with('a') && !head.contains('/'),
            "/**/" => head.starts_with('/') && head.ends_with('/'),
            "?" | "[a-b]" => head == "a" || head == "b",
            plain => head == plain,
        };
        fits && model(rest, tail)
    })
}

#[test]
fn generated_patterns_match_as_their_definition_says() {
    let mut state = 1_u64;
    let mut matched = 0;
    let mut pick = |from: &[&'static str]| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        from[(state >> 33) as usize % from.len()]
    };
    for round in 0..20_000 {
        let pattern =
            Vec::from_iter((0..round % 5).map(|_| pick(&["a", "/", "a*", "/**/", "?", "[a-b]"])));
        let text: String = (0..round % 7).map(|_| pick(&["a", "b", "/"])).collect();
        let glob = Glob::for_path(&pattern.concat()).unwrap();
        assert_eq!(glob.matches(&text), model(&pattern, &text), "{pattern:?} {text}");
        if glob.matches(&text) {
            matched += 1;
            assert!(glob.matches_path_or_parent(&format!("{text}/c")));
            assert!(text.match_indices('/').all(|(at, _)| glob.may_match_below(&text[..at])));
        }
    }
    assert!(matched > 1_000);
}

#[test]
fn ignore_files_read_the_same_however_they_are_saved() {
    let text = "# note\n/docs/\n\n ! docs/*.md\n**/*.log\n";
    let wide = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let wide: Vec<u8> = wide.encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert_eq!(parse_ignore_file(&wide), ["docs", "!docs/*.md", "**/*.log"]);
    let patterns = IgnorePatterns::new(&parse_ignore_file(text.as_bytes())).unwrap();
    assert!(
        patterns.excludes("docs")
            && !patterns.excludes_tree("docs")
            && !patterns.excludes("docs/a.md")
    );
    assert!(
        patterns.excludes_tree("docs/deep")
            && patterns.excludes("a.log")
            && !patterns.excludes("docs2")
    );
    assert!(IgnorePatterns::new(&["[a".into()]).is_err());
    let error = IgnorePatterns::new(&parse_ignore_file(b"a\n! \n")).unwrap_err();
    assert!(error.starts_with("illegal exclusion pattern"), "{error}");
}

#[test]
fn two_stars_match_part_of_a_name_only_where_docker_does() {
    for (pattern, path, is_match) in [
        ("**.js", "d/i.js", true),
        ("d/**", "d/e/i.js", true),
        ("d/**.js", "d/i.js", false),
        ("d/**.js", "d/e/.js", true),
        ("**/**.js", "d/i.js", false),
        ("**i.j?", "d/i.js", true),
        ("**.j?", "d/i.js", false),
    ] {
        assert_eq!(Glob::for_path(pattern).unwrap().matches(path), is_match, "{pattern} {path}");
    }
    assert!(Glob::for_name("a**.js").unwrap().matches("app.js"));
}
