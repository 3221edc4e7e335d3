//! `shoal import`, and the options it shares with `commit`. An invalid name is rejected before the
//! archive is sent.

use std::fs::File;
use std::io::{self, Read};

use types::ImageName;

use super::{split_tag, tagged, upload};
use crate::client::{Daemon, query};
use crate::commands::print_line;
use crate::error::CliError;

#[derive(clap::Args, Debug)]
pub(crate) struct Import {
    /// Platform of the image, such as linux/arm64
    #[arg(long, value_name = "PLATFORM")]
    platform: Option<String>,
    /// Tar archive of a filesystem: a file, a URL, or - for standard input
    #[arg(value_name = "FILE|URL|-")]
    source: String,
    #[command(flatten)]
    image: NewImage,
}

#[derive(clap::Args, Debug)]
pub(crate) struct NewImage {
    /// Dockerfile instruction to apply, such as 'ENV A=1'
    #[arg(short, long, value_name = "INSTRUCTION")]
    change: Vec<String>,
    /// Comment to record in the image's history
    #[arg(short, long, value_name = "TEXT")]
    message: Option<String>,
    /// Name of the new image
    #[arg(value_name = "REPOSITORY[:TAG]")]
    reference: Option<String>,
}

impl NewImage {
    /// The two routes have different keys for the message.
    pub(crate) fn query(&self, message_key: &str) -> Result<String, CliError> {
        if let Some(reference) = &self.reference
            && ImageName::parse(reference).map_err(CliError::from_daemon)?.digest.is_some()
        {
            return Err(CliError::failed(format!(
                "`{reference}`: the name of a new image cannot include a digest"
            )));
        }
        let reference = self.reference.as_deref().map(tagged);
        let (repository, tag) = reference.as_deref().map(split_tag).unzip();
        let changes = self.change.iter().map(|change| ("changes", Some(change.as_str())));
        let others = [("repo", repository), ("tag", tag), (message_key, self.message.as_deref())];
        Ok(query(changes.chain(others)))
    }
}

pub(crate) async fn run(daemon: &mut Daemon, args: &Import) -> Result<(), CliError> {
    let (from, archive): (&str, Box<dyn Read + Send>) = match args.source.as_str() {
        "-" => ("-", Box::new(io::stdin())),
        url if url.starts_with("http://") || url.starts_with("https://") => {
            (url, Box::new(io::empty()))
        }
        path => {
            let failed = |error| CliError::failed(format!("cannot open {path}: {error}"));
            ("-", Box::new(File::open(path).map_err(failed)?))
        }
    };
    let own = query([("fromSrc", Some(from)), ("platform", args.platform.as_deref())]);
    let path = format!("/images/create?{own}&{}", args.image.query("message")?);
    upload(daemon, &path, archive, false).await?.iter().try_for_each(print_line)
}
