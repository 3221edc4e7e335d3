//! Parses one page of a bucket's listing.
//!
//! Providers differ. Google Cloud Storage has its own XML namespace, and some have none. A server
//! without `ListObjectsV2` responds in the format of version 1, which has no continuation token.

use std::io;

use percent_encoding::percent_decode_str;
use roxmltree::{Document, Node};

use crate::invalid_data;
use crate::target::ListedFile;

#[derive(Debug)]
pub struct ListingPage {
    pub(crate) files: Vec<ListedFile>,
    pub(crate) next: Option<NextPage>,
}

/// The query parameter that continues a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NextPage {
    pub(crate) parameter: &'static str,
    pub(crate) value: String,
}

impl ListingPage {
    /// Anything doubtful is an error, because a prune deletes the data that no listed file needs.
    pub fn parse(body: &[u8]) -> io::Result<Self> {
        let text = String::from_utf8_lossy(body);
        // Some servers send whitespace to keep the connection open while they work.
        let document = Document::parse(text.trim_start_matches('\u{feff}').trim_start())
            .map_err(|error| invalid(&error.to_string()))?;
        let root = document.root_element();
        if root.tag_name().name() != "ListBucketResult" {
            return Err(invalid("its root element is not ListBucketResult"));
        }

        let is_encoded = field(root, "EncodingType") == Some("url");
        let mut files = Vec::new();
        let mut last_key = None;
        for object in children(root, "Contents") {
            let key = field(object, "Key").ok_or_else(|| invalid("an object has no key"))?;
            let key = if is_encoded { decode(key) } else { key.to_owned() };
            files.extend(describe(object, &key));
            last_key = Some(key);
        }

        let page = |parameter: &'static str, value: String| NextPage { parameter, value };
        let token = field(root, "NextContinuationToken");
        let token = token.map(|token| page("continuation-token", token.to_owned()));
        let next = match field(root, "IsTruncated").map(str::to_ascii_lowercase).as_deref() {
            None => token,
            Some("false" | "0") => None,
            Some(_) => {
                let next = token.or_else(|| last_key.map(|key| page("marker", key)));
                Some(next.ok_or_else(|| invalid("it is incomplete, and has no next page"))?)
            }
        };
        Ok(Self { files, next })
    }
}

/// Leaves out the empty objects that consoles and gateways create for directories.
fn describe(object: Node<'_, '_>, key: &str) -> Option<ListedFile> {
    let name = key.rsplit('/').next().filter(|name| !name.is_empty())?;
    Some(ListedFile {
        name: name.to_owned(),
        size: field(object, "Size").and_then(|size| size.parse().ok()).unwrap_or(0),
        modified: field(object, "LastModified").and_then(|time| time.parse().ok()),
    })
}

fn children<'a, 'b>(parent: Node<'a, 'b>, name: &str) -> impl Iterator<Item = Node<'a, 'b>> {
    parent.children().filter(move |child| child.tag_name().name() == name)
}

/// An empty element counts as missing.
fn field<'a>(parent: Node<'a, '_>, name: &str) -> Option<&'a str> {
    children(parent, name).next()?.text().map(str::trim).filter(|text| !text.is_empty())
}

/// Amazon S3 and MinIO write a space as `+`, as HTML forms do.
fn decode(key: &str) -> String {
    percent_decode_str(&key.replace('+', " ")).decode_utf8_lossy().into_owned()
}

fn invalid(problem: &str) -> io::Error {
    invalid_data(format!("invalid object listing from the server: {problem}"))
}

#[cfg(test)]
mod tests {
    use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    const OBJECTS: &str = "<Contents><Key>db/keys/</Key><Size>0</Size></Contents>\
        <Contents><Key>db/keys/a</Key><Generation>1</Generation><Size>7</Size>\
        <LastModified>2026-01-01T00:00:00.000Z</LastModified></Contents>";

    fn parse(attributes: &str, content: &str) -> io::Result<ListingPage> {
        let head = "\n<?xml version='1.0' encoding='UTF-8'?>";
        let text = format!("{head}<ListBucketResult {attributes}>{content}</ListBucketResult>");
        ListingPage::parse(text.as_bytes())
    }

    #[test]
    fn the_namespace_makes_no_difference() {
        for attributes in [
            "xmlns='http://s3.amazonaws.com/doc/2006-03-01/'",
            "xmlns='http://doc.s3.amazonaws.com/2006-03-01'",
            "",
        ] {
            let files = parse(attributes, OBJECTS).unwrap().files;
            let [file] = &files[..] else { panic!("{attributes}: {files:?}") };
            assert_eq!((&*file.name, file.size, file.modified.is_some()), ("a", 7, true));
        }
    }

    #[test]
    fn an_incomplete_listing_continues_or_fails() {
        let next = |is_truncated: &str, rest: &str| {
            let page = parse("", &format!("<IsTruncated>{is_truncated}</IsTruncated>{rest}"));
            page.map(|page| page.next.map(|next| format!("{}={}", next.parameter, next.value)))
        };
        let token = "<NextContinuationToken>t</NextContinuationToken>";
        assert_eq!(next("true", token).unwrap().unwrap(), "continuation-token=t");
        assert_eq!(next("true", OBJECTS).unwrap().unwrap(), "marker=db/keys/a");
        assert_eq!(next("false", token).unwrap(), None);
        assert!(next("true", "<NextContinuationToken/>").is_err());
    }

    #[test]
    fn another_document_is_not_an_empty_listing() {
        for body in ["", "<Error><Code>SlowDown</Code></Error>", "<html/>", "<ListBucketResult>"] {
            assert!(ListingPage::parse(body.as_bytes()).is_err(), "{body}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn an_encoded_key_keeps_its_name(name in "[^/]+") {
            let key = utf8_percent_encode(&format!("db/{name}"), NON_ALPHANUMERIC).to_string();
            let content =
                format!("<Contents><Key>{key}</Key></Contents><EncodingType>url</EncodingType>");
            prop_assert_eq!(&parse("", &content).unwrap().files[0].name, &name);
        }
    }
}
