//! Pushes images and searches registries. Once a push has started streaming, an error is reported
//! in its last line.

use std::sync::Arc;

use docker_api::object::{ProgressLine, familiar_name};
use docker_api::{ApiRequest, ApiResult};
use futures::StreamExt;
use interfaces::runtime_faults::{FaultStyle, OrFault};
use node::Node;
use runtime::{ImageError, PushItem, SearchResult};
use serde_json::json;
use types::{ErrorCode, Fault};

use super::images::{complete_variants, emit, parse_name, platforms, registry_credentials};

/// Without a tag, pushes all tags of the repository.
pub(crate) async fn push(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let platforms = platforms(&request)?;
    let mut reference = request.parameter.clone();
    let repository = parse_name(&reference)?.repository();
    if !request.query.get("tag").is_empty() {
        reference = format!("{}:{}", familiar_name(&repository), request.query.get("tag"));
    }
    for tag in node.runtime.images().matching_tags(&reference).unwrap_or_default() {
        complete_variants(&node, &tag, &platforms).await?;
    }
    let items =
        node.runtime.images().push_image(&reference, platforms, registry_credentials(&request));
    let items = items.map_err(|error| match error {
        ImageError::Missing { .. } => {
            let message = format!("An image does not exist locally with the tag: {reference}");
            Fault::new(ErrorCode::NotFound, message).cause(types::FaultCause::ImageMissing)
        }
        error => FaultStyle::Node.fault(error),
    })?;
    let first =
        json!(ProgressLine::status(format!("The push refers to repository [{repository}]")));
    let lines = items.flat_map(move |item| {
        futures::stream::iter(match item {
            Ok(PushItem::Progress(step)) => {
                vec![json!(ProgressLine::for_layer(step.id, step.status, step.current, step.total))]
            }
            Ok(PushItem::Warning(text)) => {
                vec![json!(ProgressLine::status(format!("WARNING: {text}")))]
            }
            Ok(PushItem::Pushed { tag, digest, size }) => {
                emit(&node, "push", &format!("{}:{tag}", familiar_name(&repository)), &repository);
                let result = json!({ "Tag": tag, "Digest": digest, "Size": size });
                vec![
                    json!(ProgressLine::status(format!("{tag}: digest: {digest} size: {size}"))),
                    json!({ "progressDetail": {}, "aux": result }),
                ]
            }
            Err(error) => {
                vec![json!(ProgressLine::failed(FaultStyle::Node.fault(error).to_string()))]
            }
        })
    });
    Ok(docker_api::json_lines(futures::stream::iter([first]).chain(lines)))
}

pub(crate) async fn search(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let filters = request.query.filters(&["is-automated", "is-official", "stars"])?;
    let official = filters.flag("is-official")?;
    let automated = filters.flag("is-automated")?;
    let mut stars = 0;
    for text in filters.values("stars") {
        let wrong = |_| Fault::invalid("filters", format!("stars={text}: expected a number"));
        stars = text.parse::<u64>().map_err(wrong)?.max(stars);
    }
    let limit = match request.query.number("limit")? {
        None | Some(0) => 25,
        Some(limit @ ..=100) => limit,
        Some(limit) => {
            return Err(Fault::invalid("limit", format!("{limit} is not between 1 and 100")));
        }
    };
    let found = node
        .runtime
        .images()
        .registry()
        .search_images(request.query.get("term"), limit, registry_credentials(&request))
        .await;
    let mut found = found.or_fault(FaultStyle::Node)?;
    // Docker's API counts no image as automated any more.
    found.retain(|item| {
        item.star_count >= stars
            && official.is_none_or(|wanted| wanted == item.is_official)
            && automated != Some(true)
    });
    let shown = |item: SearchResult| {
        json!({
            "name": item.name, "description": item.description.unwrap_or_default(),
            "star_count": item.star_count, "is_official": item.is_official, "is_automated": false,
        })
    };
    Ok(docker_api::json(&found.into_iter().map(shown).collect::<Vec<_>>()))
}
