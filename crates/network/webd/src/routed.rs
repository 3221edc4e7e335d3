//! Checks that a request's connection suits its route, and passes it to the route's target.

use std::pin::pin;

use http::request::Parts;
use http::{HeaderValue, Response, StatusCode, Uri, header};
use hyper::upgrade::OnUpgrade;
use rustls::pki_types::UnixTime;
use types::request_log::Severity;
use types::web::RouteTarget;

use crate::backend::Dial;
use crate::body::{RequestBody, ResponseBody, TOO_SLOW, UploadEnd, text_response};
use crate::connection::Client;
use crate::failures::PendingRequest;
use crate::forward::Forwarding;
use crate::log_record::LogRecord;
use crate::middleware::limiter::InFlight;
use crate::middleware::set_response_headers;
use crate::request::{self, Rejection};
use crate::route::Route;
use crate::table::Table;

const RETRY_AFTER_SECONDS: u16 = 5;

pub(crate) type Outcome = Result<Response<ResponseBody>, Rejection>;

/// A request whose route has been found.
pub(crate) struct Routed<'a> {
    pub client: &'a Client,
    pub table: &'a Table,
    pub route: &'a Route,
    pub name: String,
    pub head: Parts,
    pub body: RequestBody,
    /// The client has used HTTPS, to this proxy or to a trusted one in front of it.
    pub is_secure: bool,
    pub upgrade: Option<(HeaderValue, OnUpgrade)>,
    pub in_flight: Vec<InFlight>,
}

impl Routed<'_> {
    pub(crate) fn scheme(&self) -> &'static str {
        if self.is_secure { "https" } else { "http" }
    }

    /// The path and the query.
    pub(crate) fn target(&self) -> &str {
        self.head.uri.path_and_query().map_or("/", |target| target.as_str())
    }

    /// Prepares the request for the middlewares, or returns the redirect that it gets instead.
    pub(crate) fn admit(
        &mut self,
        cleaned: Option<&Uri>,
    ) -> Result<Option<Response<ResponseBody>>, Rejection> {
        let spec = &self.route.spec;
        if spec.target == RouteTarget::Api && self.client.tls_name.is_none() {
            return Err((StatusCode::FORBIDDEN, "the API is only served over HTTPS"));
        }
        if let Some(url) = self.redirect_url() {
            let mut response = redirect_response(StatusCode::PERMANENT_REDIRECT, &url)?;
            set_response_headers(&self.route.steps, &mut response);
            return Ok(Some(response));
        }

        if spec.options.requires_tls13 && !self.client.is_tls13 {
            return Err((StatusCode::FORBIDDEN, "TLS 1.3 is required"));
        }
        self.check_client_certificate()?;

        if let Some(uri) = cleaned {
            self.head.uri = uri.clone();
        }
        self.upgrade = self.take_upgrade();
        // Any later, `Connection` could name a header that a middleware has set.
        request::remove_connection_headers(&mut self.head.headers);
        Ok(None)
    }

    fn redirect_url(&self) -> Option<String> {
        let spec = &self.route.spec;
        let host = match &spec.target {
            RouteTarget::Redirect(host) => host,
            _ if self.is_secure || spec.options.allows_http => return None,
            _ => &self.name,
        };
        let scheme = if spec.options.allows_http { self.scheme() } else { "https" };
        Some(format!("{scheme}://{host}{}", self.target()))
    }

    /// The handshake has only proved that the client has the key. It may have been for another
    /// name or another route's CA.
    fn check_client_certificate(&self) -> Result<(), Rejection> {
        let Some(verifier) = &self.route.clients else { return Ok(()) };
        let is_valid = self.client.certificates.split_first().is_some_and(|(own, issuers)| {
            verifier.verify_client_cert(own, issuers, UnixTime::now()).is_ok()
        });
        match &self.client.tls_name {
            _ if is_valid => Ok(()),
            // Browsers then open a connection for this name.
            Some(name) if *name != self.name => {
                Err((StatusCode::MISDIRECTED_REQUEST, "this connection is for another name"))
            }
            _ => Err((StatusCode::FORBIDDEN, "a valid client certificate is required")),
        }
    }

    fn take_upgrade(&mut self) -> Option<(HeaderValue, OnUpgrade)> {
        let protocol = request::wanted_upgrade(&self.head)?;
        // A tunnel of HTTP/2 would carry requests for any path past the other routes' passwords.
        let text = protocol.to_str().ok()?.to_ascii_lowercase();
        let is_tunnel = text.contains("h2") || text.contains("http/");
        if is_tunnel && self.route.spec.target != RouteTarget::Api {
            return None;
        }
        Some((protocol, self.head.extensions.remove()?))
    }

    pub(crate) async fn serve_target(mut self, record: &mut LogRecord) -> Outcome {
        let client = self.client;
        let route = self.route;
        let (service, port) = match (&route.spec.target, &route.service) {
            (RouteTarget::Service { port, .. }, Some(service)) => (&**service, *port),
            // A worker must neither handle a token, nor choose the address in the audit log.
            (RouteTarget::Api, _)
                if client.is_passed_through || self.table.tls_end(&self.name).is_none() =>
            {
                return Err((StatusCode::MISDIRECTED_REQUEST, "only managers serve the API"));
            }
            (RouteTarget::Api, _) => (&client.proxy.api, 0),
            (RouteTarget::Noop, _) => {
                return Err((StatusCode::IM_A_TEAPOT, "this route has no service"));
            }
            _ => {
                let reason = "this route is not served: `shoal explain SERVICE` shows why";
                record.fail(Severity::ServerError, reason);
                return Err((StatusCode::SERVICE_UNAVAILABLE, "this route is not served"));
            }
        };

        let listing = (route.spec.target == RouteTarget::Api).then_some(&client.stack_listing);
        if let Some(listing) = listing {
            listing.add_to(&mut self.head.headers);
        }

        let dial = Dial { source: self.table.source, port, is_h2c: route.spec.options.is_h2c };
        let forwarding = Forwarding {
            sticky: route.sticky_cookie(client.tls_name.is_some()),
            upgrade: self.upgrade,
            in_flight: self.in_flight,
            hides_host: route.spec.options.hides_host,
            ..Forwarding::new(&client.proxy, service, dial)
        };

        let uploaded = self.body.completion();
        let mut pending = PendingRequest::new(&service.failures);
        let mut response = pin!(forwarding.send(self.head, self.body, record));
        let mut outcome = tokio::select! {
            biased;
            Some(end) = uploaded => match end {
                UploadEnd::Complete => {
                    pending.start_waiting();
                    response.await
                }
                UploadEnd::Stalled => Err(TOO_SLOW),
            },
            outcome = &mut response => outcome,
        };
        pending.set_status(outcome.as_ref().map_or_else(|rejection| rejection.0, Response::status));
        if let Some((listing, response)) = listing.zip(outcome.as_mut().ok()) {
            listing.take_from(response.headers_mut());
        }
        outcome
    }
}

pub(crate) fn redirect_response(status: StatusCode, url: &str) -> Outcome {
    let location = HeaderValue::from_bytes(url.as_bytes())
        .map_err(|_| (StatusCode::BAD_REQUEST, "the URL is invalid"))?;
    let mut response = text_response(status, String::new());
    response.headers_mut().insert(header::LOCATION, location);
    Ok(response)
}

/// Also gives the request log the reason. A 5xx status raises its severity.
pub(crate) fn rejection_response(
    (status, reason): Rejection,
    record: &mut LogRecord,
) -> Response<ResponseBody> {
    record.fail(Severity::ClientError, reason);
    let mut response = text_response(status, format!("{status}: {reason}\n"));
    if status == StatusCode::SERVICE_UNAVAILABLE {
        response.headers_mut().insert(header::RETRY_AFTER, RETRY_AFTER_SECONDS.into());
    }
    response
}
