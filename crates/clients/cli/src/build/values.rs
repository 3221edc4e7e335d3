//! Parses the values of build flags, in their short and long forms.

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::FileTypeExt;
use std::path::PathBuf;

use buildkit::proto::Exporter;

use crate::compose_files::read_file;

pub(super) const STDOUT: &str = "/dev/stdout";

fn pairs(text: &str) -> Result<BTreeMap<String, String>, String> {
    crate::flags::mounts::fields(text)?.iter().map(|field| parse_pair(field)).collect()
}

pub(super) fn parse_pair(text: &str) -> Result<(String, String), String> {
    let pair = text.split_once('=').filter(|(key, _)| !key.is_empty());
    pair.map(|(key, value)| (key.into(), value.into())).ok_or(format!("`{text}`: use KEY=VALUE"))
}

/// `type=…,key=value`, or the value of `key` alone for the type `kind`.
fn typed(text: &str, kind: &str, key: &str) -> Result<Exporter, String> {
    if !text.contains('=') {
        return Ok(Exporter { kind: kind.into(), attrs: [(key.into(), text.into())].into() });
    }
    let mut attrs = pairs(text)?;
    Ok(Exporter { kind: attrs.remove("type").ok_or("type=… is missing")?, attrs })
}

pub(super) fn parse_cache_from(text: &str) -> Result<Exporter, String> {
    parse_cache(text, "src")
}

pub(super) fn parse_cache_to(text: &str) -> Result<Exporter, String> {
    parse_cache(text, "dest")
}

/// `key` is the option that names the directory of a local cache.
fn parse_cache(text: &str, key: &str) -> Result<Exporter, String> {
    let cache = typed(text, "registry", "ref")?;
    if cache.kind == "local" && cache.attrs.get(key).is_none_or(String::is_empty) {
        return Err(format!("type=local needs {key}=DIRECTORY"));
    }
    Ok(cache)
}

pub(super) fn parse_output(text: &str) -> Result<Exporter, String> {
    let mut output = typed(text, if text == "-" { "tar" } else { "local" }, "dest")?;
    let has_path = output.attrs.get("dest").is_some_and(|dest| !matches!(&**dest, "" | "-"));
    if buildkit::client::is_directory(&output) && !has_path {
        return Err("tar=false needs dest=DIRECTORY".into());
    }
    match (output.kind.as_str(), output.attrs.get("dest").map(String::as_str)) {
        ("image" | "docker", None) => output.kind = "moby".into(),
        ("local", None | Some("" | "-")) => return Err("type=local needs dest=DIRECTORY".into()),
        ("tar" | "docker" | "oci", None | Some("-")) => {
            output.attrs.insert("dest".into(), STDOUT.into());
        }
        ("local" | "tar" | "docker" | "oci", _) | ("cacheonly", None) => {}
        ("registry", None) => {
            output.kind = "moby".into();
            output.attrs.insert("push".into(), "true".into());
        }
        _ => {
            return Err(
                "use type local, tar, docker or oci, or type image, registry or cacheonly \
                 without dest"
                    .into(),
            );
        }
    }
    Ok(output)
}

/// The id and content of a secret. Without a source it is the variable of that name, or the file.
pub(super) fn read_secret(text: &str) -> Result<(String, Vec<u8>), String> {
    let mut fields = pairs(text)?;
    let [id, kind, src, source, env] =
        ["id", "type", "src", "source", "env"].map(|key| fields.remove(key));
    let form = "use id=NAME,src=FILE or id=NAME,env=VARIABLE";
    let id = id.filter(|_| fields.is_empty()).ok_or(form)?;
    let source = src.or(source);
    let is_variable = match kind.as_deref() {
        None => env.is_some() || source.is_none() && std::env::var_os(&id).is_some(),
        Some(kind @ ("env" | "file")) => kind == "env",
        Some(_) => return Err(form.into()),
    };
    let name = env.or(source).unwrap_or_else(|| id.clone());
    let content = match is_variable {
        true => {
            std::env::var_os(&name).ok_or(format!("the variable {name} is not set"))?.into_vec()
        }
        false => read_file(&name)?.ok_or(format!("no such file: {name}"))?,
    };
    Ok((id, content))
}

pub(super) fn find_agent(text: &str) -> Result<(String, PathBuf), String> {
    let (id, path) = text.split_once('=').unwrap_or((text, ""));
    let path: PathBuf = match path {
        "" => std::env::var_os("SSH_AUTH_SOCK").ok_or("SSH_AUTH_SOCK is not set")?.into(),
        path => path.into(),
    };
    match path.metadata().is_ok_and(|meta| meta.file_type().is_socket()) {
        true => Ok((id.into(), path)),
        false => Err(format!(
            "{} is not an SSH agent socket: to use a key file, add it to an agent with `ssh-add`",
            path.display()
        )),
    }
}

/// `NAME=ADDRESS`, also from the older form with a colon.
pub(super) fn parse_host(text: &str) -> Result<String, String> {
    let (name, address) = text.split_once(['=', ':']).ok_or("use NAME=ADDRESS")?;
    Ok(format!("{name}={}", address.trim_matches(['[', ']'])))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn outputs_have_short_and_long_forms() {
        for (text, kind, dest) in [
            ("out", "local", Some("out")),
            ("-", "tar", Some(STDOUT)),
            ("type=docker", "moby", None),
            ("type=oci,\"dest=a,b\"", "oci", Some("a,b")),
        ] {
            let output = parse_output(text).unwrap();
            assert_eq!((&*output.kind, output.attrs.get("dest").map(|dest| &**dest)), (kind, dest));
        }
        for text in ["", "dest=x", "type=local", "type=image,dest=x", "type=oci,tar=false"] {
            assert!(parse_output(text).is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn a_client_side_output_always_has_a_destination(
            text in "(type=(local|tar|oci|docker|image|x),?)?(dest=|name=|[,\"=ä-]){0,5}",
        ) {
            if let Ok(output) = parse_output(&text) {
                prop_assert_eq!(output.attrs.contains_key("dest"), output.kind != "moby");
            }
        }
    }
}
