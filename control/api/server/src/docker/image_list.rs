//! Lists and filters the images of this node.

use std::cmp::Reverse;

use axum::Json as JsonResponse;
use axum::extract::State;
use mesh_api::engine::filter::{FilterError, Filters};
use mesh_api::engine::image::ImageSummary;

use super::containers::{self, filter::uses_image};
use super::prune::parse_until;
use super::{DockerApi, images};
use crate::error::ApiError;
use crate::http::extract::Params;
use crate::http::version::ClientVersion;

/// The filters besides those of [`Period`].
const FILTERS: [&str; 3] = ["reference", "dangling", "label"];

/// Handles `GET /images/json`.
pub async fn list(
    State(api): State<DockerApi>,
    version: ClientVersion,
    params: Params,
) -> Result<JsonResponse<Vec<ImageSummary>>, ApiError> {
    let mut filters = Filters::parse(params.text("filters"))?;
    if version.is_before(41) && !params.text("filter").is_empty() {
        filters.add("reference", params.text("filter"));
    }
    let period = Period::take(&api, &mut filters).await?;
    filters.check(&FILTERS)?;
    let mut found = images::all(&api).await?;
    found.retain(|image| matches(image, &filters));
    found.retain(|image| period.after < image.created && image.created < period.before);
    found.sort_by_key(|image| Reverse(image.created));
    if params.flag("shared-size") {
        let (measured, _) = images::list_with_sizes(&api).await?;
        for image in &mut found {
            let same = measured.iter().find(|other| other.id == image.id);
            image.shared_size = same.map_or(-1, |same| same.shared_size);
        }
    }
    count_containers(&api, &mut found).await;
    Ok(JsonResponse(found))
}

/// Sets the number of this node's containers that use each image.
pub async fn count_containers(api: &DockerApi, images: &mut [ImageSummary]) {
    let tasks = containers::all(api).await;
    for image in images {
        let users = tasks.iter().filter(|task| uses_image(task, &image.id)).count();
        image.containers = i64::try_from(users).unwrap_or(i64::MAX);
    }
}

/// The exclusive bounds of an image's creation time, in seconds since the Unix epoch.
struct Period {
    after: i64,
    before: i64,
}

impl Period {
    /// Removes `since`, `before` and `until` from `filters`. Fails on an unknown image or an invalid time.
    async fn take(api: &DockerApi, filters: &mut Filters) -> Result<Self, ApiError> {
        let mut period = Self {
            after: i64::MIN,
            before: i64::MAX,
        };
        for name in take_values(filters, "since") {
            period.after = period.after.max(creation_time(api, &name).await?);
        }
        for name in take_values(filters, "before") {
            period.before = period.before.min(creation_time(api, &name).await?);
        }
        for value in take_values(filters, "until") {
            let time = parse_until(&value).ok_or(FilterError::Value {
                name: "until".to_owned(),
                value,
            })?;
            period.before = period.before.min(time.0.div_ceil(1_000_000_000).cast_signed());
        }
        Ok(period)
    }
}

fn take_values(filters: &mut Filters, name: &str) -> Vec<String> {
    let values = filters.get(name).into_iter().flatten().cloned().collect();
    filters.remove(name);
    values
}

async fn creation_time(api: &DockerApi, image: &str) -> Result<i64, ApiError> {
    let created = api.backend.images().inspect(image).await?.summary.created;
    Ok(created.parse().map_or(0, jiff::Timestamp::as_second))
}

fn matches(image: &ImageSummary, filters: &Filters) -> bool {
    let named = |pattern: &String| {
        image.repo_tags.iter().any(|tag| {
            let name = tag.rsplit_once(':').map_or(tag.as_str(), |(name, _)| name);
            glob(pattern.as_bytes(), tag.as_bytes()) || glob(pattern.as_bytes(), name.as_bytes())
        })
    };
    filters.any("reference", named)
        && filters.allows("dangling", image.repo_tags.is_empty())
        && filters.labels("label", &image.labels)
}

/// Returns whether `text` matches a glob pattern. `*` matches any run of bytes and `?` matches one byte. Neither
/// matches a slash.
fn glob(pattern: &[u8], text: &[u8]) -> bool {
    // `matched[n]` is true if the part of the pattern read so far matches the first `n` bytes of `text`. Backtracking
    // instead would let a client choose a pattern that takes exponential time.
    let mut matched = vec![false; text.len() + 1];
    matched[0] = true;
    for &wanted in pattern {
        if wanted == b'*' {
            for (at, &found) in text.iter().enumerate() {
                matched[at + 1] |= matched[at] && found != b'/';
            }
        } else {
            for (at, &found) in text.iter().enumerate().rev() {
                matched[at + 1] = matched[at] && (wanted == found || (wanted == b'?' && found != b'/'));
            }
            matched[0] = false;
        }
    }
    matched[text.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn glob_wildcards_have_same_meaning_as_in_docker() {
        for (pattern, text) in [
            ("app", "app"),
            ("a*", "app"),
            ("*/app", "me/app"),
            ("a?p:*", "app:1.0"),
            ("*", ""),
        ] {
            assert!(glob(pattern.as_bytes(), text.as_bytes()), "{pattern} {text}");
        }
        for (pattern, text) in [
            ("app", "apps"),
            ("*", "me/app"),
            ("a?p", "a/p"),
            ("app", ""),
            ("", "a"),
        ] {
            assert!(!glob(pattern.as_bytes(), text.as_bytes()), "{pattern} {text}");
        }
    }

    #[test]
    fn glob_with_many_wildcards_does_not_backtrack() {
        assert!(!glob(format!("{}!", "*".repeat(100_000)).as_bytes(), &[b'a'; 40]));
    }
}
