//! Feeds deeply nested input to every parser that recurses, on a small stack.
//!
//! A stack overflow aborts the daemon, and supervision can't catch it. Here it aborts the test, and
//! the message names the target and the shape.

#![allow(clippy::unwrap_used)]

/// Three quarters of what the daemon's threads have. A release build needs far less than this one.
const STACK_BYTES: usize = 1_536 << 10;

/// Each parser's limit with its neighbors, and then far more than any stack holds.
const DEPTHS: [usize; 31] = [
    8, 11, 12, 13, 24, 25, 30, 31, 32, 33, 48, 49, 50, 51, 60, 61, 62, 63, 64, 65, 78, 79, 95, 96,
    97, 98, 99, 100, 126, 127, 10_000,
];

/// A target, and a text in which the parts between `«` and `»` are repeated. Within those, `§` is
/// the repetition's number, and `¶` the next one.
const SHAPES: &[(&str, &str)] = &[
    ("template", "{{«(».Node.ID«)»}}"),
    ("template", "{{«(print ».Node.ID«)»}}"),
    ("template", "{{«(».Node«).ID»}}"),
    ("template", "{{«(»"),
    ("template", "{{1« | print»}}{{.Node«.ID»}}"),
    ("template", "«{{if 1}}»{{«(and 1 »1«)»}}«{{end}}»"),
    ("template", "{{if 0}}«{{else if 0}}»{{((((((((((((((((((((((((((((((((1"),
    ("template", "{{if 0}}«{{else if 0}}»{{end}}"),
    ("template", "«{{if 0}}{{else if 0}}{{else if 1}}»«{{end}}»"),
    ("template", "«{{with 0}}{{else}}»«{{end}}»"),
    ("template", "«{{range 1}}»«{{end}}»"),
    ("template", "«{{block \"§\" .}}»«{{end}}»"),
    ("template", "{{define \"a\"}}{{«(»1«)»}}{{template \"a\"}}{{end}}{{template \"a\"}}"),
    ("api_body", "{\"Labels\":«[»«]»}"),
    ("api_body", "«{\"TaskTemplate\":»1«}»"),
    ("container_request", "{\"HostConfig\":«{\"a\":»1«}»}"),
    ("api_query", "filters=«[»«]»"),
    ("seccomp_profile", "{\"a\":«[»«]»}"),
    ("image_documents", "{\"config\":«{\"a\":»1«}»}"),
    ("plugin_config", "{\"a\":«[»«]»}"),
    ("plugin_documents", "«{\"a\":»1«}»"),
    ("encrypted_file", "{\"sops\":{},\"a\":«[»«]»}"),
    ("backup_documents", "<ListBucketResult>«<a>»«</a>»</ListBucketResult>"),
    ("backup_documents", "{\"nodes\":[{\"a\":«[»«]»}]}"),
    ("cdi_file", "a: «{a: »1«}»"),
    ("cdi_file", "devices:\n«- »a"),
    ("compose_file", "services: {a: {image: a, x-a: «[»«]»}}"),
    ("compose_file", "services: {a: {image: a}}\nx-a: «{a: »1«}»"),
    ("compose_file", "x-a:\n«- »a"),
    ("compose_file", "x-0: &a0 1\n«x-¶: &a¶ [*a§]\n»"),
    ("compose_file", "x-0: &a0 {a: 1}\n«x-¶: &a¶ {<<: *a§}\n»"),
    ("compose_file", "services: {a: {image: '«${A:-»a«}»'}}"),
    ("compose_file", "A=«${A:-»a«}»\0services: {a: {image: a}}"),
    ("compose_file", "services:\n«  s§: {extends: s¶}\n»"),
    ("dockerfile", "FROM scratch\nENV A=«${A:-»a«}»"),
    ("dockerfile", "FROM scratch\nENV A=«\"${A:-»a«}\"»"),
    ("dockerfile", "FROM scratch\nENV A=a\nENV B=${A#«*?»}"),
    ("dockerfile", "FROM scratch\n«ONBUILD »RUN a"),
    ("dockerfile", "FROM scratch\nCMD «[»«]»"),
    ("dockerfile", "FROM scratch AS s0\n«FROM s§ AS s¶\n»"),
    ("dockerfile", "FROM scratch AS s0\n«FROM scratch AS s¶\nCOPY --from=s§ a a\n»"),
    ("dockerfile", "FROM scratch AS s0\n«FROM scratch AS s¶\nRUN --mount=from=s§,dst=/a a\n»"),
    ("dockerfile", "«**/»«[»a"),
    ("web_labels", "http: «{a: »1«}»"),
    ("web_labels", "http:\n«- »a"),
    ("web_labels", "a0: &a0 1\n«a¶: &a¶ [*a§]\n»http: 1"),
    ("web_labels", "a0: &a0 {a: 1}\n«a¶: &a¶ {<<: *a§}\n»http: 1"),
    ("web_labels", "http = «[»«]»"),
    ("web_labels", "http = «{a = »1«}»"),
    ("web_labels", "[http«.a»]\na«.a» = 1"),
    ("web_labels", "http = «{a.a.a.a.a.a.a.a.a.a.a.a.a.a.a.a.a.a.a.a.a.a.a.a.a.a.a.a.a.a = »1«}»"),
    ("web_labels", "traefik.enable=true\ntraefik.http.routers.a.rule=«(»Host(`a.test`)«)»"),
    ("web_labels", "traefik.enable=true\ntraefik.http.routers.a.rule=«!»Host(`a.test`)"),
    ("web_labels", "traefik.enable=true\ntraefik.http.routers.a.rule=Path(`/`)« || Path(`/`)»"),
    ("web_labels", "traefik.enable=true\ntraefik.http.routers.a.rule=PathRegexp(`«(»a«)*»`)"),
    ("web_labels", "traefik.enable=true\ntraefik.http.routers.a.rule=PathRegexp(`a«{1}»`)"),
    ("image_name", "«a/»a"),
];

fn nest(shape: &str, depth: usize) -> String {
    let mut text = String::new();
    for (at, part) in shape.split(['«', '»']).enumerate() {
        for number in 0..if at % 2 == 1 { depth } else { 1 } {
            text += &part.replace('§', &number.to_string()).replace('¶', &(number + 1).to_string());
        }
    }
    text
}

#[test]
fn no_input_is_deep_enough_to_overflow_a_small_stack() {
    for (name, shape) in SHAPES {
        for depth in DEPTHS {
            // Long chains of definitions are slow to parse, and their frames are large.
            let depth = if shape.contains('§') { depth.min(400) } else { depth };
            let text = nest(shape, depth);
            let label = format!("{name}, {depth} levels of {shape:?}");
            let thread = std::thread::Builder::new().name(label).stack_size(STACK_BYTES);
            let run = move || (inputs::target(name).run)(text.as_bytes());
            thread.spawn(run).unwrap().join().unwrap();
        }
    }
}

#[test]
fn a_file_that_includes_itself_under_ever_longer_paths_fits_on_a_small_stack() {
    let thread = std::thread::Builder::new().stack_size(STACK_BYTES);
    let run = || (inputs::target("compose_file").run)(b"include: [a/c.yml]");
    thread.spawn(run).unwrap().join().unwrap();
}
