//! Orders builds so that an image which is based on another one gets today's version of it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::Build;
use crate::{ComposeError, LoadContext};

/// Maximum length of a word after its variables have been replaced. No image has a longer name.
const WORD_MAX: usize = 1024;

/// Sorts `builds` so that each follows the builds whose images it uses. Fails if they use each other.
pub fn bases_first(builds: Vec<Build>, context: &LoadContext) -> Result<Vec<Build>, ComposeError> {
    let mut waiting: Vec<_> = builds
        .into_iter()
        .map(|build| (inputs(&build, context), build))
        .collect();
    let mut sorted = Vec::new();
    while !waiting.is_empty() {
        let is_ready = |(inputs, build): &(BTreeSet<String>, Build)| {
            let others = waiting
                .iter()
                .map(|(_, other)| other)
                .filter(|other| other.image != build.image);
            !others
                .flat_map(Build::names)
                .any(|name| inputs.contains(&familiar(name)))
        };
        let Some(at) = waiting.iter().position(is_ready) else {
            let names: Vec<_> = waiting.iter().map(|(_, build)| build.image.as_str()).collect();
            return Err(ComposeError::new(
                "services",
                format!(
                    "some of the images {} are built from each other",
                    names.join(", ")
                ),
            ));
        };
        sorted.push(waiting.remove(at).1);
    }
    Ok(sorted)
}

/// Returns the name of an image with a tag, and without the prefixes that the builders imply.
fn familiar(name: &str) -> String {
    Build::with_tag(
        ["localhost/", "docker.io/", "library/"]
            .into_iter()
            .fold(name, str::trim_start_matches),
    )
}

/// Returns the images that `build` names in `FROM`, `--from` or a context. A Dockerfile that cannot be read has none.
fn inputs(build: &Build, context: &LoadContext) -> BTreeSet<String> {
    let flags = |name| build.flags.iter().filter_map(move |flag| flag.strip_prefix(name));
    let path = flags("--file=")
        .next()
        .map_or_else(|| Path::new(&build.context).join("Dockerfile"), PathBuf::from);
    let read = || Some(String::from_utf8_lossy(&(context.read)(&path).ok()?).into_owned());
    let text = build
        .inline_dockerfile
        .clone()
        .or_else(read)
        .unwrap_or_default()
        .replace('\r', "")
        .replace("\\\n", " ");
    let given = flags("--build-arg=").filter_map(|it| it.split_once('='));
    let mut arguments: BTreeMap<_, _> = given.map(|(name, value)| (name, value.to_owned())).collect();
    let contexts = flags("--build-context=").filter_map(|it| it.split_once("=docker-image://"));
    let mut images: BTreeSet<_> = contexts.map(|(_, image)| familiar(image)).collect();
    let mut stages = BTreeSet::new();
    for line in text.lines() {
        let mut words = line.split_whitespace();
        let instruction = words.next().unwrap_or_default().to_ascii_uppercase();
        if instruction == "FROM" && flags("--target=").any(|target| stages.contains(target)) {
            break;
        }
        let (options, operands): (Vec<_>, Vec<_>) = words.partition(|word| word.starts_with("--"));
        let options = options.into_iter().flat_map(|it| {
            it.trim_start_matches("--mount=")
                .trim_start_matches('-')
                .split(',')
        });
        let used: Vec<_> = match instruction.as_str() {
            "FROM" => operands.first().copied().into_iter().collect(),
            "COPY" | "RUN" => options.filter_map(|it| it.strip_prefix("from=")).collect(),
            _ => Vec::new(),
        };
        let used = used.into_iter().map(|word| expand(word, &arguments));
        images.extend(
            used.filter(|it| !stages.contains(it.as_str()))
                .map(|it| familiar(&it)),
        );
        stages.extend(operands.get(2).copied().filter(|_| instruction == "FROM"));
        for (name, value) in operands
            .into_iter()
            .filter(|_| instruction == "ARG")
            .filter_map(|it| it.split_once('='))
        {
            let value = expand(value, &arguments);
            arguments.entry(name).or_insert(value);
        }
    }
    images
}

/// Replaces `$NAME`, `${NAME}` and `${NAME:-DEFAULT}` in `word`.
fn expand(word: &str, arguments: &BTreeMap<&str, String>) -> String {
    let mut parts = word.trim_matches(['"', '\'']).split('$');
    let start = parts.next().unwrap_or_default();
    let replaced = parts.flat_map(|part| {
        let end = part
            .find(|it: char| !it.is_ascii_alphanumeric() && it != '_')
            .unwrap_or(part.len());
        let (variable, rest) = part
            .strip_prefix('{')
            .and_then(|it| it.split_once('}'))
            .unwrap_or(part.split_at(end));
        let (name, default) = variable.split_once(":-").unwrap_or((variable, ""));
        [
            arguments
                .get(name)
                .filter(|it| !it.is_empty())
                .map_or(default, String::as_str),
            rest,
        ]
    });
    [start]
        .into_iter()
        .chain(replaced)
        .flat_map(str::chars)
        .take(WORD_MAX)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn first(app: &str, base: &str) -> Option<String> {
        let builds = [("app:latest", app), ("base:latest", base)].map(|(image, text)| Build {
            image: image.to_owned(),
            inline_dockerfile: Some(text.to_owned()),
            flags: vec!["--build-arg=GIVEN=base".to_owned()],
            ..Build::default()
        });
        Some(
            bases_first(builds.into(), &LoadContext::new("/"))
                .ok()?
                .remove(0)
                .image,
        )
    }

    #[test]
    fn base_is_built_first() {
        for (text, expected) in [
            ("from --platform=linux/amd64 localhost/base AS one", "base:latest"),
            ("ARG TAG=\"latest\"\nFROM ${NAME:-base}:$TAG", "base:latest"),
            ("ARG GIVEN=other\nFROM \\\n $GIVEN", "base:latest"),
            (
                "FROM scratch\nRUN --mount=type=bind,from=base true",
                "base:latest",
            ),
            ("FROM scratch\nCOPY --from=base /a /a", "base:latest"),
            ("FROM scratch AS base\nFROM base", "app:latest"),
            ("FROM app\n# FROM base", "app:latest"),
        ] {
            assert_eq!(first(text, "FROM scratch").unwrap(), expected, "{text}");
        }
        assert_eq!(first("FROM base", "FROM app"), None);
    }
}
