//! Where a registry sends clients for a token (distribution token specification).

use anyhow::Context as _;
use http_auth::parse_challenges;
use reqwest::header::WWW_AUTHENTICATE;
use reqwest::{Response, Url};

/// A response's demand for a token.
pub(super) struct Challenge {
    /// The login server.
    pub(super) realm: Url,
    /// The service and the scope to ask for, if there are any.
    pub(super) wanted: Vec<(&'static str, String)>,
}

impl Challenge {
    /// `None` if the response demands no token. `scope` replaces the one in the response, which JFrog, Gitea and GHCR get
    /// wrong.
    pub(super) fn of(refused: &Response, scope: Option<&str>) -> anyhow::Result<Option<Self>> {
        let mut offered = refused.headers().get_all(WWW_AUTHENTICATE).iter().filter_map(|value| value.to_str().ok());
        let Some(parameters) = offered.find_map(bearer_parameters) else { return Ok(None) };
        let parameter = |name: &str| {
            let found = parameters.iter().find(|(known, _)| known.eq_ignore_ascii_case(name));
            found.map(|(_, value)| value.as_str())
        };
        let realm = parameter("realm").filter(|realm| realm.contains('/'));
        let realm = refused.url().join(realm.context("its WWW-Authenticate header has no URL as realm")?)?;
        let wanted = [("service", parameter("service")), ("scope", scope.or(parameter("scope")))].into_iter();
        let wanted = wanted.filter_map(|(name, value)| Some((name, value.filter(|value| !value.is_empty())?.into())));
        Ok(Some(Self { realm, wanted: wanted.collect() }))
    }

    /// The URL at which `GET` returns the token.
    pub(super) fn url(&self) -> Url {
        let mut url = self.realm.clone();
        for (name, value) in &self.wanted {
            url.query_pairs_mut().append_pair(name, value);
        }
        url
    }
}

fn bearer_parameters(header: &str) -> Option<Vec<(String, String)>> {
    if let Ok(offered) = parse_challenges(header) {
        let bearer = offered.into_iter().find(|offered| offered.scheme.eq_ignore_ascii_case("bearer"))?;
        return Some(bearer.params.iter().map(|(name, value)| ((*name).to_owned(), value.to_unescaped())).collect());
    }
    // Some registries leave out the quotes around a URL or a port, or the commas.
    let start = header.to_ascii_lowercase().find("bearer ")? + "bearer ".len();
    let pairs = header[start..].split([',', ' ']).filter_map(|pair| pair.split_once('='));
    Some(pairs.map(|(name, value)| (name.to_owned(), value.trim_matches('"').to_owned())).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn url(header: &str) -> Option<String> {
        let refused = http::Response::builder().header(WWW_AUTHENTICATE, header).body("").unwrap();
        Challenge::of(&refused.into(), Some("s")).unwrap().map(|challenge| challenge.url().into())
    }

    #[test]
    fn a_challenge_is_read_although_it_breaks_the_rules() {
        for header in [
            r#"Basic realm="a, b", BEARER Realm="https://l/t",service="r:5000",scope="a:b:pull,push""#,
            r#"Bearer realm="https://l/t",service=r:5000,scope="""#,
            "Bearer realm=https://l/t service=r:5000",
        ] {
            assert_eq!(url(header).as_deref(), Some("https://l/t?service=r%3A5000&scope=s"), "{header}");
        }
        assert_eq!(url(r#"Bearer realm="https://l/t?a=1,2""#).as_deref(), Some("https://l/t?a=1,2&scope=s"));
        assert_eq!(url("Basic realm=/"), None);
    }
}
