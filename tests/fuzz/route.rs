//! The fuzz target for the gateway's routing and path handling.

use mesh_route::{Host, Options, Prefix, RequestPath, Route, Scheme, Users, select};
use percent_encoding::percent_decode_str;

/// The steps that real servers apply to a path, in their usual order.
const STEPS: [fn(&str) -> String; 8] = [
    drop_host,
    drop_parameters,
    |path| percent_decode_str(path).decode_utf8_lossy().into_owned(),
    |path| path.replace('\\', "/"),
    drop_parameters,
    |path| {
        path.split('/')
            .filter(|it| !it.is_empty())
            .flat_map(|it| ["/", it])
            .collect()
    },
    resolve_dots,
    str::to_ascii_lowercase,
];

fn drop_host(path: &str) -> String {
    let path = path.replace('\\', "/");
    path.strip_prefix("//")
        .map_or(&*path, |it| {
            it.trim_start_matches('/').trim_start_matches(|it| it != '/')
        })
        .to_owned()
}

fn drop_parameters(path: &str) -> String {
    path.split('/')
        .filter_map(|it| it.split(';').next())
        .collect::<Vec<_>>()
        .join("/")
}

fn resolve_dots(path: &str) -> String {
    let mut segments = Vec::new();
    for segment in path.split('/').skip(1).filter(|it| *it != ".") {
        if segment == ".." {
            segments.pop();
        } else {
            segments.push(segment);
        }
    }
    format!("/{}", segments.join("/"))
}

/// Treats the input as the path of a request. Panics if an open route forwards a path that any combination of [`STEPS`]
/// turns into a protected path.
pub fn route(data: &[u8]) -> bool {
    let Ok(text) = str::from_utf8(data) else {
        return false;
    };
    drop((
        text.parse::<Host>().map(|it| it.wildcard()),
        text.parse::<Prefix>(),
        text.parse::<Users>(),
    ));
    let Ok(path) = text.parse::<RequestPath>() else {
        return false;
    };
    assert_eq!(path.as_str().parse().as_ref(), Ok(&path));
    let routes = ["", "/s", "/a", "/b/a"].map(|path| Route {
        host: "example.test".parse().unwrap(),
        path: path.parse().unwrap(),
        port: 80,
        scheme: Scheme::Https,
        options: Options {
            strip_prefix: path == "/s",
            basic_auth: path.ends_with('a').then(String::new),
            ..Options::default()
        },
        disabled: None,
    });
    let Ok(selected) = select(routes.iter(), &path, |route| ("web", route)) else {
        return false;
    };
    let Route {
        path: prefix,
        options,
        ..
    } = selected.unwrap();
    let mut readings = vec![prefix.strip(path.as_str()).unwrap().to_owned()];
    for step in STEPS {
        readings = readings.into_iter().flat_map(|it| [step(&it), it]).collect();
        readings.dedup();
    }
    let reaches = |reading: &String| {
        routes[2..]
            .iter()
            .any(|route| route.path.strip(reading).is_some())
    };
    assert!(
        options.basic_auth.is_some() || !readings.iter().any(reaches),
        "{text:?}: {readings:?}"
    );
    true
}
