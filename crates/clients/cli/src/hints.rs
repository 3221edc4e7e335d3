//! Advice that follows an error, and says how to correct the command.
//!
//! A hint never changes a command's exit code, and scripts can still match the message before it.

pub(crate) mod after_failure;
mod command_line;
mod in_files;
pub(crate) mod missing;
pub(crate) mod usage;

pub(crate) use self::command_line::CommandLine;

/// Returns the known name that `word` is most likely a misspelling of.
pub fn closest_name<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let word = word.to_lowercase();
    let distances =
        known.into_iter().map(|name| (strsim::osa_distance(&word, &name.to_lowercase()), name));
    let (distance, name) = distances.min()?;
    (distance <= word.len().div_ceil(4).min(3)).then_some(name)
}

/// Warns if a container's first argument looks like one of Shoal's options. It can't be an error,
/// because the container's process may have such an option too.
pub(crate) fn warn_of_late_option(image_and_args: &[String]) {
    if let [image, first, rest @ ..] = image_and_args
        && is_own_option(first, rest.first().map_or("", String::as_str))
    {
        let option = first.split('=').next().unwrap_or(first);
        eprintln!(
            "WARNING: {option} comes after the image, so it is passed to the container's process; \
             if you meant Shoal's option, put it before {image}"
        );
    }
}

/// Only counts the options that programs rarely have, at least with such a value.
fn is_own_option(word: &str, next: &str) -> bool {
    const OPTIONS: &str = "name replicas publish env mount volume network constraint detach rm \
                           restart restart-condition limit-cpu limit-memory with-registry-auth";

    let is_mapping = |(from, _): (&str, &str)| from.parse::<u16>().is_ok();
    match word.split('=').next().unwrap_or(word) {
        "-p" => next.split_once(':').is_some_and(is_mapping),
        "-v" => next.contains(":/"),
        "-e" => next.split_once('=').is_some_and(|(name, _)| !name.contains(char::is_lowercase)),
        "-it" => true,
        flag => flag.strip_prefix("--").is_some_and(|long| OPTIONS.split(' ').any(|it| it == long)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_close_name_is_suggested() {
        let known = ["web", "db", "worker"];
        assert_eq!(closest_name("wbe", known), Some("web"));
        assert_eq!(closest_name("Workers", known), Some("worker"));
        assert_eq!(closest_name("api", known), None);
    }

    #[test]
    fn the_usual_options_of_programs_are_not_taken_for_ours() {
        for (word, next) in [("--replicas", "3"), ("--name=a", ""), ("-p", "80:80"), ("-e", "A=b")]
        {
            assert!(is_own_option(word, next), "{word}");
        }
        for (word, next) in [("--config", "a"), ("-p", "80"), ("-v", ""), ("-e", "x=1"), ("sh", "")]
        {
            assert!(!is_own_option(word, next), "{word}");
        }
    }
}
