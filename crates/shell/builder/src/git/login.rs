//! Passes a login to git through its environment, restricted to one server.

use base64::Engine as _;

use crate::context::host_of;

pub(super) struct Login {
    /// `SCHEME://HOST[:PORT]`. Submodules on other servers do not get the login.
    origin: String,
    /// The value of the `Authorization` header.
    header: String,
    /// The same login in the format of a credential helper.
    helper_response: String,
}

/// How git gets the login.
#[derive(Clone, Copy)]
pub(super) enum Delivery {
    /// With every request, which also works with servers that hide private repositories. Git would
    /// keep sending the header after a redirect to another host, so redirects are turned off.
    Header,
    /// When a server asks for it. Git then checks which host is asking, and may follow redirects.
    Helper,
    /// The same, but with the first request, from git 2.46 on. Git forgets a redirect that it gets
    /// only after a 401, so this is the way to a private repository that has moved.
    ProactiveHelper,
}

impl Login {
    /// `login` is the percent-encoded `USER[:PASSWORD]` of a URL.
    pub(super) fn from_url(remote: &str, login: &str) -> Self {
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        Self::with_password(
            remote,
            &base::percent::decoded(user),
            &base::percent::decoded(password),
        )
    }

    pub(super) fn with_password(remote: &str, user: &str, password: &str) -> Self {
        let encoded =
            base64::engine::general_purpose::STANDARD.encode(format!("{user}:{password}"));
        Self {
            origin: origin_of(remote),
            header: format!("Basic {encoded}"),
            helper_response: format!("username={user}\npassword={password}"),
        }
    }

    /// After a redirect this login needs git 2.46, whose helpers can return any scheme.
    pub(super) fn with_header(remote: &str, header: &str) -> Self {
        let (scheme, value) = header.split_once(' ').unwrap_or((header, ""));
        Self {
            origin: origin_of(remote),
            header: header.to_owned(),
            helper_response: format!(
                "capability[]=authtype\nauthtype={scheme}\ncredential={value}"
            ),
        }
    }

    pub(super) fn environment(&self, delivery: Delivery) -> Vec<(&'static str, String)> {
        let origin = &self.origin;
        // `printf` is built into the shell, so the login appears in no argument list.
        let helper = r#"!f() { printf '%s\n' "$SHOAL_GIT_LOGIN"; }; f"#;
        let helper = (format!("credential.{origin}.helper"), helper.to_owned());
        let http = |key: &str, value: &str| (format!("http.{origin}/.{key}"), value.to_owned());
        let [first, second] = match delivery {
            Delivery::Header => [
                http("extraheader", &format!("Authorization: {}", self.header)),
                http("followRedirects", "false"),
            ],
            Delivery::Helper => [helper, http("proactiveAuth", "none")],
            Delivery::ProactiveHelper => [helper, http("proactiveAuth", "auto")],
        };
        vec![
            ("GIT_CONFIG_COUNT", "2".into()),
            ("GIT_CONFIG_KEY_0", first.0),
            ("GIT_CONFIG_VALUE_0", first.1),
            ("GIT_CONFIG_KEY_1", second.0),
            ("GIT_CONFIG_VALUE_1", second.1),
            ("SHOAL_GIT_LOGIN", self.helper_response.clone()),
        ]
    }
}

fn origin_of(remote: &str) -> String {
    format!("{}://{}", remote.split(':').next().unwrap_or_default(), host_of(remote))
}
