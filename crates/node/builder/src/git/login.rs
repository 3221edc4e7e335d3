//! Passes a login to git through its environment, restricted to one server.

use base64::Engine as _;

use crate::context::host_of;

#[derive(Clone)]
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
    /// The same, but git loads the login before the first request. Git forgets a redirect if it
    /// had to repeat the request with a login, as for a private repository that has moved.
    EarlyHelper,
}

impl Login {
    /// `login` is the percent-encoded `USER[:PASSWORD]` of a URL.
    pub(super) fn from_url(remote: &str, login: &str) -> Self {
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        Self::with_password(
            remote,
            &base::percent::percent_decode(user),
            &base::percent::percent_decode(password),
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

    pub(super) fn environment(&self, delivery: Delivery) -> Vec<(String, String)> {
        let origin = &self.origin;
        // `printf` is built into the shell, so the login appears in no argument list.
        let helper = r#"!f() { printf '%s\n' "$SHOAL_GIT_LOGIN"; }; f"#;
        let helper = (format!("credential.{origin}.helper"), helper.to_owned());
        let http = |key: &str, value: &str| (format!("http.{origin}/.{key}"), value.to_owned());
        let settings = match delivery {
            Delivery::Header => vec![
                http("extraheader", &format!("Authorization: {}", self.header)),
                http("followRedirects", "false"),
            ],
            Delivery::Helper => vec![helper],
            Delivery::EarlyHelper => {
                // With `emptyAuth` and any user name in the URL, git asks the helper at once.
                let with_user = origin.replacen("://", "://login@", 1);
                let rewrite = (format!("url.{with_user}/.insteadOf"), format!("{origin}/"));
                vec![helper, http("emptyAuth", "true"), rewrite]
            }
        };

        // This is how git passes `-c` on. `GIT_CONFIG_COUNT` would need git 2.31.
        let quoted = settings
            .iter()
            .map(|(key, value)| format!("'{}'", format!("{key}={value}").replace('\'', r"'\''")));
        vec![
            ("GIT_CONFIG_PARAMETERS".to_owned(), quoted.collect::<Vec<_>>().join(" ")),
            ("SHOAL_GIT_LOGIN".to_owned(), self.helper_response.clone()),
        ]
    }

    /// After a 401, git tries to ask the user for another login, and only reports that it can't.
    pub(super) fn is_refused(&self, message: &str) -> bool {
        message.contains(&format!("could not read Username for '{}'", self.origin))
    }
}

fn origin_of(remote: &str) -> String {
    format!("{}://{}", remote.split(':').next().unwrap_or_default(), host_of(remote))
}
