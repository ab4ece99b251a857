//! Turns the token of an issuer into a person or a CI job. Logins in the browser and tokens that are used as passwords
//! both end here.

use serde_json::{Map, Value};

use super::accounts::Identity;
use super::token_refusal::TokenRefusal;
use crate::documents::claims::TrustedClaims;
use crate::documents::issuer::Issuer;
use crate::values::timestamp::rfc3339;

/// The claims that name the client to which a token was given. Access tokens have the second (RFC 9068), or at Entra ID the third.
const CLIENT_CLAIMS: [&str; 3] = ["azp", "client_id", "appid"];

/// What ID tokens have as `typ` in their header, in lower case and without `application/`.
const ID_TOKEN_TYPES: [&str; 4] = ["jwt", "jose", "id+jwt", "id_token+jwt"];

/// The claims in which Keycloak and Cognito say what a token is for. That of an ID token is `id`, in any case.
const PURPOSE_CLAIMS: [&str; 2] = ["typ", "token_use"];

/// The claims of access tokens and logout tokens that ID tokens do not have.
const CLAIMS_OF_OTHER_TOKENS: [&str; 3] = ["scope", "scp", "events"];

/// What to do if a password is a token of an issuer for people, but no ID token of this registry's client.
const OTHER_TOKEN_REMEDY: &str = "Use a personal token from the web UI at /ui/account. For the tokens of programs, add an \
                                  issuer with the same `url`, another `audience` and no `login`";

/// A token with a valid signature and audience that has not expired. [`Person::of_token`] decides whom it logs in.
pub(super) struct SignedToken {
    /// The field `typ` of its header.
    pub(super) media_type: Option<String>,
    pub(super) claims: Map<String, Value>,
}

/// How a token has reached this node.
pub(super) enum Arrival<'a> {
    /// A client sent it as its password. It may be old, or made for something else.
    Password,
    /// This node has just fetched it as the ID token of a login in the browser.
    SignOn {
        /// What the token must repeat to belong to this login.
        nonce: &'a str,
        /// The response of the issuer's userinfo endpoint, if it was asked.
        user_info: Option<Map<String, Value>>,
    },
}

/// The person or CI job that a token stands for.
pub(super) struct Person {
    pub(super) identity: Identity,
    /// Whether the issuer says that it has left out the groups.
    pub(super) lacks_groups: bool,
    /// What its name and groups were read from.
    pub(super) claims: TrustedClaims,
}

impl Person {
    /// Decides whether a token logs somebody in, and with which name and groups. `revoked_ms` says when a name was last
    /// revoked, as [`super::accounts::Accounts::revoked_ms`] does.
    ///
    /// # Errors
    /// Why the token is refused, for its bearer.
    pub(super) fn of_token(
        issuer: &Issuer,
        token: SignedToken,
        arrival: Arrival<'_>,
        revoked_ms: impl Fn(&str) -> Option<u64>,
    ) -> Result<Self, TokenRefusal> {
        // An issuer for people also serves other applications. The tokens of CI systems have no common form.
        let is_for_people = issuer.login.is_some();
        if is_for_people {
            let remedy = match &arrival {
                Arrival::Password => OTHER_TOKEN_REMEDY,
                Arrival::SignOn { .. } => "Check which mappers or hooks change the client's ID tokens at the issuer",
            };
            check_id_token(&token.claims, issuer).map_err(|reason| TokenRefusal::fixable(reason, remedy))?;
        }
        match &arrival {
            Arrival::Password if is_for_people && !is_id_token(&token) => {
                return Err(TokenRefusal::fixable("it is not an ID token", OTHER_TOKEN_REMEDY));
            }
            Arrival::SignOn { nonce, .. } if token.claims.get("nonce").is_none_or(|sent| sent != nonce) => {
                return Err(TokenRefusal::new("it belongs to another login"));
            }
            _ => {}
        }

        let issued_ms = issued_ms(&token.claims);
        let is_password = matches!(arrival, Arrival::Password);
        let mut claims = TrustedClaims::new(token.claims);
        if let Arrival::SignOn { user_info: Some(further), .. } = arrival {
            claims.add(TrustedClaims::new(further));
        }
        let name = issuer.user(&claims).map_err(|reason| TokenRefusal::fixable(reason, issuer.naming_remedy()))?;

        // The nonce shows that the token of a login is new. Its `iat` would lock people out if the issuer's clock is late.
        if is_password {
            match revoked_ms(&name) {
                Some(last_ms) => check_not_revoked(issued_ms, last_ms).map_err(TokenRefusal::new)?,
                None if is_for_people => {
                    return Err(TokenRefusal::new(
                        "this node cannot read the revocations; an administrator finds the reason in `flotilla status`",
                    ));
                }
                None => {}
            }
        }
        let identity = Identity::new(&name, issuer.groups(&claims));
        Ok(Self { identity, lacks_groups: issuer.lacks_groups(&claims), claims })
    }
}

/// What OpenID Connect Core (2 and 3.1.3.7) requires of every ID token, beyond its signature, audience and expiry.
fn check_id_token(claims: &Map<String, Value>, issuer: &Issuer) -> Result<(), String> {
    if !claims.get("iss").and_then(Value::as_str).is_some_and(|url| issuer.has_url(url)) {
        return Err("it is from another issuer".to_owned());
    }
    let is_other = |client: &Value| *client != *issuer.audience;
    if CLIENT_CLAIMS.iter().filter_map(|name| claims.get(*name)).any(is_other) {
        return Err(format!("it was issued to another client than {:?}", issuer.audience));
    }
    let audiences = claims.get("aud").and_then(Value::as_array);
    if audiences.is_some_and(|audiences| audiences.iter().any(is_other)) && !claims.contains_key("azp") {
        return Err("it has several audiences, and no claim \"azp\" that names its client".to_owned());
    }
    if issued_ms(claims).is_none() {
        return Err("it has no claim \"iat\"".to_owned());
    }
    Ok(())
}

/// Whether nothing marks a token as another kind. Issuers sign all kinds with the same keys, and few say so in the header.
fn is_id_token(token: &SignedToken) -> bool {
    let media_type = token.media_type.as_deref().unwrap_or("jwt").to_ascii_lowercase();
    let says_id = |purpose: &Value| purpose.as_str().is_some_and(|purpose| purpose.eq_ignore_ascii_case("id"));
    ID_TOKEN_TYPES.contains(&media_type.trim_start_matches("application/"))
        && PURPOSE_CLAIMS.iter().filter_map(|name| token.claims.get(*name)).all(says_id)
        && !CLAIMS_OF_OTHER_TOKENS.iter().any(|name| token.claims.contains_key(*name))
}

/// When a token was issued, in milliseconds since the Unix epoch.
fn issued_ms(claims: &Map<String, Value>) -> Option<u64> {
    let seconds = claims.get("iat")?.as_f64()?;
    Some((seconds * 1000.0) as u64)
}

/// Refuses a token that may be older than the last revocation of its user. `revoked_ms` is 0 if there was none.
fn check_not_revoked(issued_ms: Option<u64>, revoked_ms: u64) -> Result<(), String> {
    if revoked_ms == 0 || issued_ms.is_some_and(|issued_ms| issued_ms > revoked_ms) {
        return Ok(());
    }
    Err(format!("its user was revoked at {}; get a token with a later time in the claim \"iat\"", rfc3339(revoked_ms)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const FOR_JOBS: &str = "kind: issuer
name: corp
url: https://sso.example
audience: registry
groups: [{name: staff, claims: {email: '*@example.com'}}]
";

    const ISSUED_S: u64 = 1_800_000_000;

    fn for_jobs() -> Issuer {
        Issuer::parse(FOR_JOBS).unwrap()
    }

    fn for_people(fields: &str) -> Issuer {
        Issuer::parse(&format!("{FOR_JOBS}login: {{}}\n{fields}")).unwrap()
    }

    fn object(value: &Value) -> Map<String, Value> {
        value.as_object().unwrap().clone()
    }

    /// An ID token with some other claims. `null` removes one.
    fn token(changes: &Value) -> SignedToken {
        let usual =
            json!({"iss": "https://sso.example", "aud": "registry", "sub": "ann", "iat": ISSUED_S, "nonce": "n1"});
        let mut claims = object(&usual);
        claims.extend(object(changes));
        claims.retain(|_, value| !value.is_null());
        SignedToken { media_type: None, claims }
    }

    fn both_ways() -> [Arrival<'static>; 2] {
        [Arrival::Password, Arrival::SignOn { nonce: "n1", user_info: None }]
    }

    fn log_in(issuer: &Issuer, token: SignedToken, arrival: Arrival<'_>) -> Result<Identity, TokenRefusal> {
        Person::of_token(issuer, token, arrival, |_| Some(0)).map(|person| person.identity)
    }

    #[test]
    fn only_a_verified_address_gives_a_name_or_a_group() {
        for (mut claims, is_verified) in [
            (json!({"email_verified": true}), true),
            (json!({"email_verified": "true"}), true),
            (json!({"xms_edov": "1"}), true),
            (json!({"email_verified": false}), false),
            (json!({"email_verified": "false"}), false),
            (json!({"xms_edov": false}), false),
            (json!({}), false),
        ] {
            claims["email"] = json!("ann@example.com");
            for arrival in both_ways() {
                let groups = log_in(&for_people(""), token(&claims), arrival).unwrap().groups;
                assert_eq!(groups == ["staff"], is_verified, "{claims}");
            }
            for arrival in both_ways() {
                let named = log_in(&for_people("username: email"), token(&claims), arrival);
                assert_eq!(named.is_ok(), is_verified, "{claims}");
            }
            let groups = log_in(&for_jobs(), token(&claims), Arrival::Password).unwrap().groups;
            assert_eq!(groups == ["staff"], is_verified, "{claims}");
        }
    }

    #[test]
    fn a_verification_only_counts_for_the_address_that_came_with_it() {
        let address = json!({"email": "ann@example.com"});
        let verified = json!({"email": "ann@example.com", "email_verified": true});
        let other = json!({"email": "ann@other.example", "email_verified": true});
        let no_address = json!({"email_verified": true});
        for (in_token, user_info, is_staff) in [
            (&address, &verified, true),
            (&verified, &address, true),
            (&address, &other, false),
            (&other, &verified, false),
            (&json!({"email": "ben@example.com"}), &verified, false),
            (&json!({}), &verified, true),
            (&address, &no_address, false),
            (&no_address, &address, false),
        ] {
            let arrival = Arrival::SignOn { nonce: "n1", user_info: Some(object(user_info)) };
            let groups = log_in(&for_people(""), token(in_token), arrival).unwrap().groups;
            assert_eq!(groups == ["staff"], is_staff, "{in_token} and {user_info}");
        }
    }

    #[test]
    fn an_issuer_for_people_only_takes_tokens_of_its_own_client() {
        for (claims, is_accepted) in [
            (json!({}), true),
            (json!({"aud": ["registry"]}), true),
            (json!({"aud": ["registry", "project"], "azp": "registry", "client_id": "registry"}), true),
            (json!({"aud": ["registry", "shop"]}), false),
            (json!({"azp": "shop"}), false),
            (json!({"client_id": "shop"}), false),
            (json!({"appid": "shop"}), false),
            (json!({"iat": null}), false),
            (json!({"iss": null}), false),
            (json!({"iss": "https://other.example"}), false),
        ] {
            for arrival in both_ways() {
                assert_eq!(log_in(&for_people(""), token(&claims), arrival).is_ok(), is_accepted, "{claims}");
            }
        }
    }

    #[test]
    fn an_issuer_for_people_only_takes_id_tokens_as_passwords_and_one_for_jobs_all_kinds() {
        for (media_type, claims, is_id_token) in [
            ("JWT", json!({"nonce": null}), true),
            ("JWT", json!({"typ": "ID", "token_use": "id"}), true),
            ("at+jwt", json!({}), false),
            ("application/AT+JWT", json!({}), false),
            ("logout+jwt", json!({}), false),
            ("JWT", json!({"events": {}}), false),
            ("JWT", json!({"typ": "Bearer"}), false),
            ("JWT", json!({"token_use": "access"}), false),
            ("JWT", json!({"scope": "openid"}), false),
            ("JWT", json!({"scp": ["read"]}), false),
            ("JWT", json!({"azp": "runner", "aud": ["registry", "shop"], "iat": null}), false),
        ] {
            let typed = || SignedToken { media_type: Some(media_type.to_owned()), ..token(&claims) };
            let person = log_in(&for_people(""), typed(), Arrival::Password);
            assert_eq!(person.is_ok(), is_id_token, "{media_type} with {claims}");
            assert_eq!(&*log_in(&for_jobs(), typed(), Arrival::Password).unwrap().name, "user:corp/ann");
        }
    }

    #[test]
    fn the_token_of_a_login_must_repeat_its_nonce() {
        for claims in [json!({"nonce": "n2"}), json!({"nonce": null})] {
            let arrival = Arrival::SignOn { nonce: "n1", user_info: None };
            let refusal = log_in(&for_people(""), token(&claims), arrival).unwrap_err();
            assert_eq!((refusal.reason.as_str(), refusal.remedy), ("it belongs to another login", None));
        }
    }

    #[test]
    fn a_token_without_a_name_has_a_remedy() {
        for (username, said) in [("email", "`xms_edov`"), ("preferred_username", "add the claim")] {
            for arrival in both_ways() {
                let issuer = for_people(&format!("username: {username}"));
                let refusal = log_in(&issuer, token(&json!({"email": "ann@example.com"})), arrival).unwrap_err();
                let remedy = refusal.remedy.unwrap();
                assert!(remedy.contains(said) && remedy.contains("`username` in issuer/corp"), "{remedy}");
            }
        }
    }

    #[test]
    fn a_revocation_ends_earlier_tokens_and_allows_a_new_login() {
        let revoked_ms = |name: &str| Some(if name == "user:corp/ann" { ISSUED_S * 1000 + 500 } else { 0 });
        for issuer in [for_people(""), for_jobs()] {
            let accepts =
                |claims: Value| Person::of_token(&issuer, token(&claims), Arrival::Password, revoked_ms).is_ok();
            assert!(!accepts(json!({})));
            assert!(!accepts(json!({"iat": null})));
            assert!(accepts(json!({"iat": ISSUED_S + 1})));
            assert!(accepts(json!({"sub": "ben"})));
        }
        let login = Arrival::SignOn { nonce: "n1", user_info: None };
        assert!(Person::of_token(&for_people(""), token(&json!({})), login, revoked_ms).is_ok());
    }

    #[test]
    fn unreadable_revocations_stop_people_but_not_jobs() {
        let accepts =
            |issuer: &Issuer| Person::of_token(issuer, token(&json!({})), Arrival::Password, |_| None).is_ok();
        assert!(!accepts(&for_people("")));
        assert!(accepts(&for_jobs()));
    }
}
