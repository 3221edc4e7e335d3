//! A minimal test harness for test programs that need their own `main`. It selects tests by name as
//! libtest does. A test that panics fails, and the others still run.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;
use std::time::Instant;

use crate::skip;

/// A name and what it runs.
pub type Test = (&'static str, fn());

/// Runs the tests that `args` select by a part of their name, or lists them with `--list`.
/// `before` and `after` are called once around them.
pub fn run_tests(args: &[String], tests: &[Test], before: fn(), after: fn()) -> ExitCode {
    if args.iter().any(|arg| arg == "--list") {
        for (name, _) in tests {
            println!("{name}: test");
        }
        return ExitCode::SUCCESS;
    }
    before();
    let wanted: Vec<&String> = args.iter().filter(|arg| !arg.starts_with('-')).collect();
    let selected = tests
        .iter()
        .filter(|(name, _)| wanted.is_empty() || wanted.iter().any(|w| name.contains(*w)));
    let mut passed = 0;
    let mut failed = Vec::new();
    let mut skipped = 0;
    for (name, test) in selected {
        skip::begin_test(name);
        let begin = Instant::now();
        let result = catch_unwind(AssertUnwindSafe(test));
        let words = match result {
            Ok(()) if skip::is_skipped() => {
                skipped += 1;
                "skipped"
            }
            Ok(()) => {
                passed += 1;
                "ok"
            }
            Err(_) => {
                failed.push(*name);
                "FAILED"
            }
        };
        println!("test {name} ... {words} ({} ms)", begin.elapsed().as_millis());
    }
    after();
    let words = if failed.is_empty() { "ok" } else { "FAILED" };
    for name in &failed {
        println!("failed: {name}");
    }
    println!("test result: {words}. {passed} passed; {} failed; {skipped} skipped", failed.len());
    if failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
