//! The two keys under which the result of a build step is cached.
//!
//! The *definition key* covers the instruction and the definition keys of its inputs. It is known
//! before anything runs, so a hit skips the step and everything below it.
//!
//! The *content key* covers the instruction and the actual content of its inputs. It is known only
//! once they are built. It lets `COPY --from` hit when a stage was rebuilt with the same output.
//!
//! Keys are stored on disk and embedded in images, so their encoding is a released format.

use dockerfile::plan::{Change, StepNumber, Work};
use serde::Serialize;

use crate::cache::LayerStamp;

/// Raise this when the same instruction starts to produce different files.
const KEY_VERSION: u32 = 1;

pub(crate) fn key_of(parts: &impl Serialize) -> String {
    let encoded = serde_json::to_vec(&(KEY_VERSION, parts)).expect("all map keys are strings");
    buildkit::digest(&encoded)
}

/// `inputs` has the base's definition key, and then a key or a file digest for each source.
pub(crate) fn definition_key(work: &Work, inputs: &[String]) -> String {
    key_of(&("recipe", work, inputs))
}

/// `previous` is the step before this one. It counts even if it wrote no layer, because it may have
/// filled a cache mount that this step reads.
pub(crate) fn content_key(
    change: &Change,
    lower_diff_ids: &impl Serialize,
    previous: Option<&LayerStamp>,
    source_digests: &[String],
) -> String {
    let previous = previous.map(|stamp| (&stamp.content, stamp.created_ns));
    key_of(&("content", change, lower_diff_ids, previous, source_digests))
}

/// Rejects cached results that are older than the cached result of one of their inputs.
///
/// A rebuild with `--no-cache` stores a new result under the same definition key. Steps above it
/// that were not part of that rebuild still have results that are based on the old one.
#[derive(Default)]
pub(crate) struct Freshness {
    /// For each step so far, the latest time at which it or a step below it was stored.
    latest_ns: Vec<u64>,
}

impl Freshness {
    /// Takes the steps in the plan's order. Returns `true` if this step's result can be used.
    pub(crate) fn add_step(&mut self, inputs: &[StepNumber], stored_ns: Option<u64>) -> bool {
        let below_ns = inputs.iter().map(|input| self.latest_ns[*input]).max().unwrap_or(0);
        let usable_ns = stored_ns.filter(|stored_ns| *stored_ns >= below_ns);
        self.latest_ns.push(usable_ns.unwrap_or(below_ns));
        usable_ns.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn workdir() -> Change {
        Change::MakeDir { path: "/app".into(), user: String::new(), epoch: None }
    }

    #[test]
    fn keys_keep_their_released_encoding() {
        let inputs = ["base".to_owned()];
        let expected = buildkit::digest(br#"[1,["recipe","Scratch",["base"]]]"#);
        assert_eq!(definition_key(&Work::Scratch, &inputs), expected);

        let change = serde_json::to_string(&workdir()).unwrap();
        let stamp = LayerStamp { recipe: "r".into(), content: "c".into(), created_ns: 7 };
        let encoded = format!(r#"[1,["content",{change},["layer"],["c",7],["base"]]]"#);
        assert_eq!(
            content_key(&workdir(), &["layer"], Some(&stamp), &inputs),
            buildkit::digest(encoded.as_bytes())
        );
    }

    #[test]
    fn a_step_that_ran_again_changes_the_next_content_key_even_without_a_layer() {
        let key = |created_ns| {
            let stamp = LayerStamp { recipe: "r".into(), content: "c".into(), created_ns };
            content_key(&workdir(), &["layer"], Some(&stamp), &[])
        };
        assert_ne!(key(1), key(2));
    }

    #[test]
    fn a_result_is_unusable_if_any_step_below_it_is_newer() {
        let mut freshness = Freshness::default();
        assert!(freshness.add_step(&[], Some(20)));
        assert!(!freshness.add_step(&[0], None));
        assert!(!freshness.add_step(&[1], Some(10)));
        assert!(freshness.add_step(&[1], Some(20)));
        assert!(freshness.add_step(&[], Some(5)));
        assert!(!freshness.add_step(&[3, 4], Some(10)));
    }
}
