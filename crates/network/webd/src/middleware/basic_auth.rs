//! Asks for a password, and tells the task whose it was.

use http::{HeaderName, HeaderValue, StatusCode, header};
use types::web::BasicAuth;

use super::headers::{header_value, is_same_name};
use super::{Passage, Verdict};
use crate::passwords::{Users, user_name};
use crate::request::header_name;
use crate::routed::rejection_response;

pub(crate) struct PasswordCheck {
    users: Users,
    challenge: HeaderValue,
    removes_header: bool,
    user_header: Option<HeaderName>,
}

impl PasswordCheck {
    pub(super) fn new(spec: &BasicAuth) -> Result<Self, String> {
        let challenge = match &spec.realm {
            Some(realm) => format!("Basic realm={realm:?}"),
            None => "Basic realm=\"restricted\", charset=\"UTF-8\"".to_owned(),
        };
        Ok(Self {
            users: Users::parse(&spec.users.0)?,
            challenge: header_value("www-authenticate", &challenge)?,
            removes_header: spec.removes_header,
            user_header: spec.user_header.as_deref().map(header_name).transpose()?,
        })
    }
}

impl Passage<'_> {
    pub(super) async fn check_password(&mut self, check: &PasswordCheck) -> Verdict {
        let credentials = self.request.head.headers.get(header::AUTHORIZATION).cloned();
        match check.users.check(credentials.clone(), &self.request.client.share.hashing).await {
            Ok(()) => {}
            Err(status) if status == StatusCode::UNAUTHORIZED => {
                let rejection = (status, "a valid user name and password are required");
                let mut response = rejection_response(rejection, self.record);
                response.headers_mut().insert(header::WWW_AUTHENTICATE, check.challenge.clone());
                return Ok(Some(response));
            }
            Err(status) => return Err((status, "too many passwords are waiting to be checked")),
        }

        // A second header could name another user, whose password hasn't been checked.
        let user = credentials.as_ref().and_then(user_name);
        match credentials.filter(|_| !check.removes_header) {
            Some(checked) => self.request.head.headers.insert(header::AUTHORIZATION, checked),
            None => self.request.head.headers.remove(header::AUTHORIZATION),
        };
        if let Some(name) = &check.user_header {
            self.remove_headers(|other| is_same_name(other, name.as_str()));
            self.request.head.headers.extend(user.map(|user| (name.clone(), user)));
        }
        Ok(None)
    }
}
