//! Says which login a registry has refused. Options, variables and files all provide one, so people lose track.

use reqwest::Url;

use super::Node;
use crate::client::remembered::is_token;

/// The longest name that a message repeats, in bytes. A longer one is probably a token.
const NAME_MAX: usize = 64;

/// The login of a request that got 401. It is kept in the extensions of the response.
#[derive(Clone)]
pub(super) struct SentLogin {
    /// Such as `the stored login of ci` or `the login from FLOTILLA_USER`.
    pub(super) description: String,
    pub(super) advice: String,
}

impl Node {
    /// Describes the login that requests to this URL have; `None` if they have none.
    pub(super) fn sent_login(&self, url: &Url) -> Option<SentLogin> {
        let (name, _) = self.own_login()?;
        let Some(user) = &self.user else {
            let is_shown = (1..=NAME_MAX).contains(&name.len()) && !is_token(&name);
            let login = if is_shown { format!("login of {name}") } else { "login".to_owned() };
            // Its name stands for all of its nodes.
            let registry = self.remembered(url).map_or(url.authority(), |known| known.address.name());
            let advice = format!("Run `flotilla login {registry}` to replace it");
            return Some(SentLogin { description: format!("the stored {login}"), advice });
        };
        let source = if user.is_from_environment() { "FLOTILLA_USER" } else { "--user" };
        let mut advice =
            "Check that this is the right registry, and that it has this account with this password or token"
                .to_owned();
        if self.secret_file().is_some() {
            advice.push_str(&format!("; the cluster secret is only used without {source}"));
        }
        // Without the name, which is the password if the two were swapped.
        Some(SentLogin { description: format!("the login from {source}"), advice })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_part_of_a_given_login_is_repeated() {
        for user in ["ci:secret", "secret:ci", "flotilla-robot-abc:ci"] {
            let node = Node { user: Some(user.into()), ..Node::default() };
            let url = "https://registry.example".parse().unwrap();
            assert_eq!(node.sent_login(&url).unwrap().description, "the login from --user");
        }
    }
}
