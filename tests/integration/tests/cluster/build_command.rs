//! `shoal build`, `shoal builder`, and the builds of `shoal compose`.

use std::fs;
use std::path::Path;
use std::process::Command;

use integration::steps::compose::{Project, Tool};
use integration::{CommandOutput, LONG, Registry, booted, eventually};

const DOCKERFILE: &str = "\
FROM box:1 AS make
ARG WORD=none
COPY --from=more page /page
RUN --mount=type=secret,id=key echo $WORD $(cat /page /run/secrets/key) $(ulimit -n) | tee /result
FROM scratch AS files
COPY --from=make /result /
FROM box:1
COPY --from=make /result /
CMD [\"sleep\", \"1d\"]
";

/// Runs a line of the shell, in which `shoal` asks the site's node.
fn script(site: &Project<'_>, line: &str) -> CommandOutput {
    let (program, args) = site.command(Tool::Shoal, "\"$@\"");
    let line = format!("shoal() {{ '{}' {}; }}; {line}", program.display(), args.join(" "));
    site.host.docker_of(Path::new("/bin/sh"), &site.dir, &["-c", &line]).unwrap()
}

#[test]
fn options_of_a_build_reach_its_steps_and_its_results() {
    let lab = booted(1).unwrap();
    let site = Project::new(&lab);
    let _registry = Registry::serve(&lab, None).unwrap();
    let read = |file: &str| fs::read_to_string(site.dir.join(file)).unwrap();
    site.write("Dockerfile", DOCKERFILE);
    site.write("src/page", "page");
    let build = "build . --build-arg WORD=a --build-context more=src --secret id=key,src=.env \
                 --ulimit nofile=99";
    let progress = |more: &str| {
        let answer = site.run(Tool::Shoal, &format!("{build} {more}"));
        assert_eq!(answer.code, 0, "{answer:?}");
        answer.err
    };
    let result = "a pageTOKEN=one 99\n";
    let first = progress("-t app --iidfile id");
    assert!(first.contains(" a page") && !first.contains("TOKEN=one"), "{first}");
    assert_eq!(site.shoal("image inspect -f {{.Id}} app"), read("id"));
    assert_eq!(site.shoal(&format!("image {build} -q")), read("id"));
    assert!(progress("--progress tty").contains("=> CACHED [make 3/3] RUN"));
    assert!(progress("--no-cache --target files -o out").contains(" a page"));
    assert_eq!(read("out/result"), result);
    progress("--push -t 127.0.0.1:5000/app --label a=b");
    site.shoal("image rm 127.0.0.1:5000/app");
    site.shoal("image pull 127.0.0.1:5000/app");
    assert_eq!(site.shoal("image inspect -f {{.Config.Labels.a}} 127.0.0.1:5000/app"), "b");

    site.write("src/Other", "FROM scratch\nCOPY page /copy");
    for line in [
        "shoal build -f src/Other src",
        "shoal build -f - src <src/Other",
        "cat src/Other | shoal build -f /dev/stdin src",
        "tar -C src -cz . | shoal build -f Other -",
        "printf 'FROM scratch\\nCOPY <<E /copy\\npage\\nE' | shoal build -",
    ] {
        let answer = script(&site, &format!("{line} -q -o - | tar -xO copy"));
        assert_eq!(answer.out.trim(), "page", "{answer:?}");
    }
    assert!(site.shoal("builder du").contains("echo"));
    site.shoal("builder prune -af --keep-storage 1g");
    assert_ne!(site.shoal("builder du -q"), "");
    for kind in ["builder", "system"] {
        progress("-q");
        assert!(site.shoal("system df").contains("Build Cache"));
        site.shoal(&format!("{kind} prune -af"));
        assert_eq!(site.shoal("builder du -q"), "");
    }
}

#[test]
fn a_cache_of_an_unsupported_type_only_causes_a_warning() {
    let lab = booted(1).unwrap();
    let site = Project::new(&lab);
    site.write("Dockerfile", "FROM scratch\nCOPY Dockerfile /\n");
    let answer = site.run(Tool::Shoal, "build --cache-from type=gha --cache-to type=s3,mode=max .");
    assert_eq!(answer.code, 0, "{answer:?}");
    for words in ["ignoring --cache-from type=gha", "ignoring --cache-to type=s3"] {
        assert!(answer.err.contains(words), "{answer:?}");
    }
}

#[test]
fn a_build_that_fails_names_the_line_or_the_option() {
    let lab = booted(1).unwrap();
    let site = Project::new(&lab);
    site.write("Dockerfile", "FROM box:1 as one\nRUN echo $((6 * 7))th; exit 3\n");
    for (options, words) in [
        ("-q .", "42th"),
        ("-q .", "2 | >>> RUN echo"),
        (".", " - FromAsCasing"),
        ("--check .", "FromAsCasing"),
        ("--target two .", "two"),
        ("absent", "context: no such directory: absent"),
        ("-f absent .", "absent"),
        ("-t UPPER .", "--tag"),
        ("--secret id=a,src=absent .", "--secret"),
        ("--ssh default=.env .", "--ssh"),
        ("--cache-to type=registry .", "--cache-to"),
        ("--sbom true .", "--sbom"),
        ("--push .", "--tag"),
    ] {
        let answer = site.run(Tool::Shoal, &format!("build {options}"));
        let is_named = answer.err.contains(words) || answer.out.contains(words);
        assert!(answer.code != 0 && is_named, "{answer:?}");
    }
    for (field, words) in [
        ("sbom: true", "build.sbom"),
        ("additional_contexts: {a: 'service:a'}", "cycle"),
        ("additional_contexts: {a: 'service:b'}", "b is not a service"),
    ] {
        site.write("bad.yml", &format!("services:\n  a: {{build: {{{field}}}}}"));
        let error = site.run(Tool::Shoal, "compose -f bad.yml build").failure().unwrap();
        assert!(error.contains("bad.yml:2") && error.contains(words), "{error}");
    }
}

const PROJECT: &str = "
services:
  base:
    profiles: [never]
    build: {context: src, dockerfile_inline: \"FROM scratch\\nCOPY page /\"}
  web:
    image: 127.0.0.1:5000/web
    stop_grace_period: 0s
    build:
      args: {WORD: a}
      additional_contexts: {more: 'service:base'}
      secrets: [{source: token, target: key}]
      ulimits: {nofile: 99}
    develop: {watch: [{path: src, action: rebuild}, {path: src, action: sync, target: /src}]}
  twin: {image: 127.0.0.1:5000/web, stop_grace_period: 0s}
secrets: {token: {environment: TOKEN}}
";

#[test]
fn compose_builds_what_is_missing_or_asked_for() {
    let lab = booted(1).unwrap();
    let site = Project::new(&lab);
    let _registry = Registry::serve(&lab, None).unwrap();
    fs::remove_file(site.dir.join("compose.override.yml")).unwrap();
    site.write("compose.yml", PROJECT);
    site.write("Dockerfile", DOCKERFILE);
    let result = || site.run(Tool::Shoal, "exec shop-web-1 cat /result").out;
    assert_eq!(site.run(Tool::Shoal, "compose up -d --no-build").code, 1);
    for (page, line, expected) in [("1", "up -d", 1), ("2", "up -d", 1), ("3", "up -d --build", 3)]
    {
        site.write("src/page", page);
        site.shoal(&format!("compose {line}"));
        assert_eq!(result(), format!("a {expected}one 99\n"), "{line}");
    }
    let before = site.shoal("compose ps -q");
    site.shoal("compose up -d --build");
    assert_eq!(site.shoal("compose ps -q"), before, "the same image replaces nothing");
    site.shoal("compose build --build-arg WORD=pushed");
    site.shoal("compose push");
    site.write("src/page", "4");
    assert_eq!(site.shoal("compose run --rm --build web cat /result"), "a 4one 99");
    site.shoal("compose up -d --pull always");
    assert_eq!(result(), "pushed 3one 99\n");

    site.write(".dockerignore", "src/*.tmp");
    let (program, args) = site.command(Tool::Shoal, "compose --progress quiet watch --no-up");
    let mut watch = Command::new(program).args(args).current_dir(&site.dir).spawn().unwrap();
    let mut round = 0;
    let rebuilt = eventually("the new container, and files in it", LONG, || {
        // Rewrite the file periodically, because there is no signal that the command has started
        // watching.
        if round % 20 == 0 {
            site.write("src/skipped.tmp", "");
            site.write("src/page", "5");
        }
        round += 1;
        let files = site.run(Tool::Shoal, "exec shop-web-1 ls /src").out;
        Ok(result() == "a 5one 99\n" && files == "page\n")
    });
    watch.kill().and(watch.wait()).unwrap();
    rebuilt.unwrap();
    assert_eq!(site.shoal("exec shop-web-1 ls /src"), "page");
}
