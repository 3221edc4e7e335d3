FROM base/rust AS build
RUN --mount=source=packages,target=/packages dpkg -i /packages/librust-itoa-dev_*.deb
WORKDIR /app
COPY <<END .cargo/config.toml
source.crates-io.replace-with = "debian"
source.debian.directory = "/usr/share/cargo/registry"
END
RUN cargo init --vcs none && echo 'itoa = "1"' >> Cargo.toml
COPY message <<'main.rs' src/
use std::io::{BufRead, BufReader, Write};

fn main() -> std::io::Result<()> {
    for mut stream in std::net::TcpListener::bind("0.0.0.0:8080")?.incoming().flatten() {
        BufReader::new(&stream).lines().flatten().find(String::is_empty);
        write!(stream, "HTTP/1.0 {} OK\r\n\r\nrust: {}", itoa::Buffer::new().format(200), include_str!("message"))?;
    }
    Ok(())
}
main.rs
RUN --mount=type=cache,target=target cargo build --offline && cp target/debug/app /server

FROM base/debian
COPY --from=build /server /usr/local/bin/
CMD ["server"]
