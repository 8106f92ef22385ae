//! Routes one request, checks its access and applies the route's options.

use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use http_body_util::BodyExt as _;
use hyper::body::{Bytes, Frame, Incoming};
use hyper::header::{CONNECTION, COOKIE, HOST, HeaderName, HeaderValue, SET_COOKIE, UPGRADE};
use hyper::http::request::Parts;
use hyper::http::uri::{Authority, PathAndQuery};
use hyper::upgrade::OnUpgrade;
use hyper::{Method, Request, StatusCode, Version};
use mesh_route::{AmbiguousPath, ForwardAuth, Host, RequestPath, Route, Scheme, policy_admits};
use tokio::time::timeout;

use super::Gateway;
use super::clients::ConnectionPermit;
use super::forwarded::{self, Origin, is_alias};
use super::meter::RouteName;
use super::response::{self, Download, InFlight, Refusal, Response, boxed};
use super::routes::{Entry, Service};
use crate::forward::{self, Caller, Target, Upload, headers};

/// The path of HTTP-01 challenges (RFC 8555, section 8.3).
const CHALLENGES: &str = "/.well-known/acme-challenge/";
/// Maximum number of headers in HTTP/2, where each cookie is a header and a repeated header costs the client one byte.
const HEADERS_MAX: usize = 256;
/// Maximum time for a password check or for the response of an authentication service.
const AUTH_TIMEOUT: Duration = Duration::from_secs(30);

/// A client's HTTP connection.
pub struct Connection {
    pub gateway: Arc<Gateway>,
    pub permit: Arc<ConnectionPermit>,
    pub is_tls: bool,
}

impl Connection {
    pub async fn respond(&self, request: Request<Incoming>) -> Response<Download> {
        let (mut head, body) = request.into_parts();
        let (upload, upgrade) =
            (Upload::new(&head, body, self.permit.caller()), head.extensions.remove::<OnUpgrade>());
        let (is_http1, is_head) = (head.version < Version::HTTP_2, head.method == Method::HEAD);
        let origin =
            Origin::of(&head.headers, self.permit.peer(), self.is_tls, &self.gateway.routes.load().settings);
        let Some(permit) = self.permit.request(origin.client) else {
            return Response::from(Refusal::Limited).map(|body| Download(body, None));
        };
        let in_flight = InFlight { permit, record: None, lease: None };
        let mut exchange = Exchange { connection: self, head, upload, origin, in_flight };
        let response = exchange.route().await;
        // A proxy in front may disagree on where such a request ends.
        let is_malformed = matches!(response, Err(Refusal::Unsupported | Refusal::Host));
        let mut response = response.unwrap_or_else(Response::from);

        let mut in_flight = exchange.in_flight;
        in_flight.permit.is_answered = true;
        if let Some(record) = &mut in_flight.record {
            record.respond(response.status(), in_flight.lease.as_ref().is_some_and(|lease| lease.is_fresh));
        }
        if let Some(client) = upgrade.filter(|_| response.status() == StatusCode::SWITCHING_PROTOCOLS) {
            tokio::spawn(in_flight.switch_protocols(client, hyper::upgrade::on(&mut response)));
            return response.map(|body| Download(body, None));
        }
        if is_http1 && (is_malformed || self.gateway.is_draining.load(Ordering::Relaxed)) {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        if is_head && !is_http1 {
            drop(std::mem::take(response.body_mut()));
        }
        in_flight.permit.set_working(false);
        response.map(|body| Download(body, Some(in_flight)))
    }
}

/// A request that has no response yet.
struct Exchange<'a> {
    connection: &'a Connection,
    head: Parts,
    upload: Upload,
    origin: Origin,
    in_flight: InFlight,
}

impl<'a> Exchange<'a> {
    async fn route(&mut self) -> Result<Response, Refusal> {
        if self.head.method == Method::CONNECT || headers::has_unknown_coding(&self.head.headers) {
            return Err(Refusal::Unsupported);
        }
        if self.head.headers.len() > HEADERS_MAX {
            return Err(Refusal::Headers);
        }
        let host = take_authority(&mut self.head).ok_or(Refusal::Host)?.host().parse::<Host>().ok();
        headers::prepare_request(&mut self.head, &self.upload);
        self.origin.describe(&mut self.head.headers);

        let routes = self.connection.gateway.routes.load();
        let token = self.head.uri.path().strip_prefix(CHALLENGES);
        if let Some(authorization) = token.and_then(|token| routes.settings.challenges.get(token)) {
            return Ok(response::text(authorization.clone()));
        }
        let Some(host) = host.filter(|host| !host.is_wildcard() && routes.has_route(host)) else {
            let (service, fallback) = routes.fallback.clone().ok_or(Refusal::NoRoute)?;
            drop(routes);
            // A browser reuses a connection for all hosts in its certificate (RFC 9113, section 9.1.1).
            if self.connection.is_tls {
                return Err(if fallback.https.is_some() { Refusal::Misdirected } else { Refusal::NoRoute });
            }
            return self.serve_fallback(&service, fallback.http.ok_or(Refusal::NoRoute)?).await;
        };
        let path: RequestPath = self.head.uri.path().parse()?;
        let entry = routes.select(&host, &path)?.ok_or(Refusal::NoRoute)?;
        drop(routes);

        self.start_record(Arc::clone(&entry.name), entry.route.options.access_log.then_some(&host));
        let mut response = self.serve(&entry, &host, &path).await.unwrap_or_else(Response::from);
        forwarded::set_all(response.headers_mut(), &entry.parsed.response_headers);
        if !self.origin.is_secure {
            // RFC 6797, section 7.2
            response.headers_mut().remove(hyper::header::STRICT_TRANSPORT_SECURITY);
        }
        if entry.route.options.compress {
            response = Box::pin(response::compress(&self.head, response)).await;
        }
        Ok(response)
    }

    /// Starts counting the request. With `logged_host`, the request is also logged, without its query.
    fn start_record(&mut self, route: Arc<RouteName>, logged_host: Option<&Host>) {
        let (client, method) = (self.origin.client, self.head.method.as_str());
        let mut record = self.connection.gateway.meter.start(route, client, self.upload.clone());
        record.log = logged_host.map(|host| {
            let path: String = self.head.uri.path().chars().take(1024).collect();
            format!("client={client} method={method:.16} host={host} path={path:?}")
        });
        self.in_flight.record = Some(record);
    }

    fn target(&self, port: u16) -> Target<'a> {
        Target::new(self.connection.permit.caller(), self.origin.client, port)
    }

    fn deny(&mut self) -> Refusal {
        if let Some(record) = &mut self.in_flight.record {
            record.conclude(|counts| counts.denied += 1);
        }
        Refusal::Forbidden
    }

    async fn serve_fallback(&mut self, service: &Service, port: u16) -> Result<Response, Refusal> {
        let client = self.origin.client;
        self.start_record(RouteName::of_fallback(&service.name, port), None);
        if !policy_admits(service.policy(), client, port) {
            return Err(self.deny());
        }
        self.remove_identity(service);
        self.forward(service, self.target(port)).await
    }

    async fn serve(&mut self, entry: &Entry, host: &Host, path: &RequestPath) -> Result<Response, Refusal> {
        let Entry { service, route, parsed, .. } = entry;
        let (options, client) = (&route.options, self.origin.client);
        if route.disabled.is_some() {
            return Err(Refusal::Disabled);
        }
        if !route.admits(client, service.policy()) {
            return Err(self.deny());
        }
        if let Some(location) = self.redirect(route, host) {
            return Err(Refusal::Moved(value(&location)?));
        }
        self.set_path(path.as_str())?;
        self.remove_identity(service);
        if let Some(passwords) = &parsed.passwords {
            let check =
                timeout(AUTH_TIMEOUT, passwords.verify(&self.head.headers, &self.in_flight.permit.owner));
            let check =
                Box::pin(check).await.inspect_err(|_| self.connection.gateway.clients.record_limit(client));
            check.map_err(|_| Refusal::Limited)?.then_some(()).ok_or(Refusal::Unauthorized)?;
        }
        if let Some(check) = &options.forward_auth
            && let Some(denial) = Box::pin(self.authenticate(check, host)).await?
        {
            return Ok(denial);
        }
        self.upload.limit(options.body_limit.unwrap_or(u64::MAX)).map_err(forward::Error::from)?;
        if options.strip_prefix && !route.path.as_str().is_empty() {
            self.set_path(route.path.strip(path.as_str()).ok_or(AmbiguousPath)?)?;
            self.head.headers.insert(forwarded::PREFIX, value(route.path.as_str())?);
        }
        let sticky = options.sticky_cookie.as_ref().and_then(|name| self.sticky_task(name));
        forwarded::set_all(&mut self.head.headers, &parsed.request_headers);

        let mut response = self
            .forward(service, Target { protocol: options.backend, sticky, ..self.target(route.port) })
            .await?;
        let task = self.in_flight.lease.as_ref().map(|lease| lease.task.id).filter(|id| sticky != Some(*id));
        if let Some((name, id)) = options.sticky_cookie.as_ref().zip(task) {
            let path = route.path.as_str().trim_start_matches('/');
            let secure = if self.origin.is_secure { "; Secure" } else { "" };
            let cookie = format!("{name}={id:x}; Path=/{path}; HttpOnly; SameSite=Lax{secure}");
            response.headers_mut().append(SET_COOKIE, value(&cookie)?);
        }
        Ok(response)
    }

    /// Returns the URL to which the request must be redirected.
    fn redirect(&self, route: &Route, host: &Host) -> Option<String> {
        let port = || headers::host(&self.head.headers).and_then(|it| it.port_u16());
        let (scheme, host, port) = if route.scheme == Scheme::Https && !self.origin.is_secure {
            // If a router translates the HTTP port, assume that it also translates port 443.
            let settings = &self.connection.gateway.routes.load().settings;
            let is_direct = port().unwrap_or(80) == settings.http_port;
            ("https", host, Some(settings.https_port).filter(|port| is_direct && *port != 443))
        } else {
            (self.origin.scheme(), route.options.redirect.as_ref()?, port())
        };
        Some(format!("{scheme}://{}{}", authority(host, port), self.head.uri))
    }

    fn set_path(&mut self, path: &str) -> Result<(), AmbiguousPath> {
        if path != self.head.uri.path() {
            let target =
                self.head.uri.query().map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"));
            self.head.uri = PathAndQuery::try_from(target).map_err(|_| AmbiguousPath)?.into();
        }
        Ok(())
    }

    fn remove_identity(&mut self, service: &Service) {
        headers::remove_if(&mut self.head.headers, |name| {
            service.identity_headers.iter().any(|it| is_alias(name, it))
        });
    }

    fn sticky_task(&self, name: &str) -> Option<u64> {
        let cookies = String::from_utf8_lossy(self.head.headers.get(COOKIE)?.as_bytes());
        let id = cookies.split(';').find_map(|cookie| cookie.trim().strip_prefix(name)?.strip_prefix('='))?;
        u64::from_str_radix(id, 16).ok()
    }

    /// Sends the request's headers to the authentication service. Returns that service's response unless it approves.
    async fn authenticate(&mut self, check: &ForwardAuth, host: &Host) -> Result<Option<Response>, Refusal> {
        let (balancer, protocol) =
            self.connection.gateway.routes.load().authenticator(check).ok_or(Refusal::Disabled)?;
        let (mut head, ()) = Request::get(&check.path).body(()).map_err(|_| Refusal::Disabled)?.into_parts();
        head.headers = self.head.headers.clone();
        headers::remove_hop_by_hop(&mut head.headers, false);
        headers::remove_if(&mut head.headers, |name| name.starts_with("content-") || name.starts_with("if-"));
        // The service's rules may not recognise another spelling of the host.
        let port =
            headers::host(&head.headers).and_then(|it| it.port_u16()).filter(|it| ![80, 443].contains(it));
        head.headers.insert(HOST, value(&authority(host, port))?);
        self.origin.without_proxy().describe(&mut head.headers);
        head.headers.insert("x-forwarded-method", value(self.head.method.as_str())?);
        head.headers.insert("x-forwarded-uri", value(&self.head.uri.to_string())?);
        head.headers.insert(HOST, value(&format!("{}:{}", check.service, check.port))?);

        let (target, empty) = (Target { protocol, ..self.target(check.port) }, Upload::default());
        let verdict = timeout(AUTH_TIMEOUT, forward::send(&balancer, target, &head, &empty, |_| {})).await;
        let Ok(Ok((verdict, lease))) = verdict else { return Err(Refusal::Authenticator) };
        if !verdict.status().is_success() {
            self.in_flight.lease = Some(lease);
            return relay(verdict, &head, target.caller).map(Some);
        }
        for name in check.headers.iter().filter_map(|name| name.parse::<HeaderName>().ok()) {
            self.head
                .headers
                .extend(verdict.headers().get_all(&name).iter().map(|it| (name.clone(), it.clone())));
        }
        Ok(None)
    }

    async fn forward(&mut self, service: &Service, target: Target<'_>) -> Result<Response, Refusal> {
        let (record, target) =
            (&mut self.in_flight.record, Target { isolates_body: service.is_restricted, ..target });
        let sent = forward::send(&service.balancer, target, &self.head, &self.upload, |attempt| {
            if let Some(record) = record {
                record.observe(&attempt);
            }
        });
        let (response, lease) = sent.await?;
        if let Some(line) = record.as_mut().and_then(|record| record.log.as_mut()) {
            let _infallible = write!(line, " task={}", lease.task.name);
        }
        self.in_flight.lease = Some(lease);
        relay(response, &self.head, target.caller)
    }
}

/// Converts a task's response to `request` for the client. Fails for a protocol switch that was not requested.
fn relay(mut response: Response<Incoming>, request: &Parts, caller: &Caller) -> Result<Response, Refusal> {
    let switches = response.status() == StatusCode::SWITCHING_PROTOCOLS;
    let protocol = response.headers().get(UPGRADE).and_then(|it| it.to_str().ok());
    let is_requested = protocol.is_some_and(|it| headers::has_token(&request.headers, UPGRADE, it));
    if (switches && !is_requested) || headers::has_unknown_coding(response.headers()) {
        return Err(Refusal::Response);
    }
    headers::remove_hop_by_hop(response.headers_mut(), switches);
    if std::mem::replace(response.version_mut(), Version::HTTP_11) != Version::HTTP_2 {
        return Ok(response.map(boxed));
    }
    let caller = caller.clone();
    let release = move |frame: Frame<Bytes>| {
        caller.release(frame.data_ref().map_or(0, Bytes::len));
        frame
    };
    Ok(response.map(|body| boxed(body.map_frame(release))))
}

/// Moves the request's authority to `Host`, and returns it. Returns `None` if it is missing, invalid or ambiguous.
fn take_authority(head: &mut Parts) -> Option<Authority> {
    let authority = head.uri.authority().cloned().or_else(|| headers::host(&head.headers))?;
    let mut values = head.headers.get_all(HOST).iter();
    let agrees =
        values.next().is_none_or(|it| it.as_bytes().eq_ignore_ascii_case(authority.as_str().as_bytes()));
    let port = authority.as_str().strip_prefix(authority.host())?;
    let is_port =
        port.is_empty() || (authority.port().is_some() && port.bytes().skip(1).all(|it| it.is_ascii_digit()));
    if !agrees || !is_port || values.next().is_some() {
        return None;
    }
    if head.uri.authority().is_some() {
        head.headers.insert(HOST, authority.as_str().try_into().ok()?);
        head.uri = head.uri.path_and_query()?.clone().into();
    }
    Some(authority)
}

fn authority(host: &Host, port: Option<u16>) -> String {
    port.map_or_else(|| host.to_string(), |port| format!("{host}:{port}"))
}

/// Converts a part of a parsed request to a header value.
fn value(text: &str) -> Result<HeaderValue, AmbiguousPath> {
    text.try_into().map_err(|_| AmbiguousPath)
}
