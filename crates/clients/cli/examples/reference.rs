//! Prints the command line reference; `cargo xtask docs` splits it into pages.

fn main() {
    let build = cli::BuildInfo { version: env!("CARGO_PKG_VERSION"), commit: "" };
    print!("{}", cli::reference::markdown(&cli::command(build)));
}
