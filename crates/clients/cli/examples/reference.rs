//! Prints the command line reference, which `cargo xtask docs` splits into pages. With the path of
//! the reference of labels, it prints that page with current tables instead.

fn main() -> std::io::Result<()> {
    let build = cli::BuildInfo { version: env!("CARGO_PKG_VERSION"), commit: "" };
    let text = match std::env::args_os().nth(1) {
        Some(path) => types::labels::fill_reference(&std::fs::read_to_string(path)?),
        None => cli::reference::markdown(&cli::command(build)),
    };
    print!("{text}");
    Ok(())
}
