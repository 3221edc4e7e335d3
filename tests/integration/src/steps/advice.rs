//! Follows the advice of `shoal status`, as an administrator would.

use anyhow::{Context, ensure};
use serde_json::Value;

use crate::{Host, LONG, Lab, eventually};

/// Waits for a problem of this kind, runs its command where it says, and waits until it has gone.
/// Returns the command's output.
pub fn follow_advice(lab: &Lab, manager: &Host, kind: &str) -> String {
    let find = || -> anyhow::Result<Vec<Value>> {
        let status = manager.shoal(&["status", "--format", "{{json .}}"])?;
        ensure!(status.code <= 1, "{status:?}");
        let all: Result<Vec<Value>, _> = status.out.lines().map(serde_json::from_str).collect();
        Ok(all?.into_iter().filter(|it| it["Kind"] == kind && it["Command"].is_array()).collect())
    };
    let mut problem = Value::Null;
    eventually(kind, LONG, || {
        problem = find()?.pop().context("it isn't reported with a command")?;
        Ok(true)
    })
    .unwrap();

    let words =
        Vec::from_iter(problem["Command"].as_array().unwrap().iter().filter_map(Value::as_str));
    assert!(problem["Hint"].as_str().unwrap().contains(&words.join(" ")), "{problem}");
    let host = lab.hosts().iter().find(|host| problem["CommandNode"] == host.name());
    let output = host.unwrap_or(manager).shoal(&words).unwrap().ok().unwrap();

    let is_other = |it: &Value| it["Cause"] != problem["Cause"];
    eventually("the problem to go", LONG, || Ok(find()?.iter().all(is_other))).unwrap();
    output
}
