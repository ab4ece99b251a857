//! A browser without rendering, so that a test can choose the node for each step and change what is sent.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use chaos_tests::client::{Client, Method, Reply};
use chaos_tests::issuer::Issuer;
use reqwest::Url;

/// Keeps cookies. Like a browser, it sends them to all ports of a host.
#[derive(Clone, Default)]
pub(super) struct Visitor {
    pub(super) cookies: BTreeMap<String, String>,
}

impl Visitor {
    pub(super) async fn send(&mut self, method: Method, server: &str, path: &str, form: &str) -> Result<Reply> {
        let cookies: Vec<_> = self.cookies.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let cookies = cookies.join("; ");
        let headers =
            [("cookie", &*cookies), ("accept", "text/html"), ("content-type", "application/x-www-form-urlencoded")];
        let reply = Client::new(vec![server.to_owned()]).send(method, path, &headers, form.to_owned().into()).await?;
        for line in reply.headers.get_all("set-cookie") {
            let (name, rest) = line.to_str()?.split_once('=').context("a cookie")?;
            match rest.split(';').next().filter(|value| !value.is_empty()) {
                Some(value) => self.cookies.insert(name.to_owned(), value.to_owned()),
                None => self.cookies.remove(name),
            };
        }
        Ok(reply)
    }

    pub(super) async fn get(&mut self, server: &str, path: &str) -> Result<Reply> {
        self.send(Method::GET, server, path, "").await
    }

    /// Clicks on "Log in with corp". Returns where that leads.
    pub(super) async fn begin(&mut self, node: &str, next: &str) -> Result<Url> {
        let sent = self.get(node, &format!("/login/with/corp?next={next}")).await?.expect(&[303])?;
        Ok(location(&sent)?.parse()?)
    }

    /// Logs in at the issuer, which has not seen this browser before. Returns the path to which it sends the browser back.
    pub(super) async fn at_issuer(issuer: &Issuer, request: &Url, person: &str) -> Result<String> {
        let mut visitor = Self::default();
        let page = visitor.get(&issuer.url, &path(request)).await?.expect(&[303])?;
        let done = visitor.send(Method::POST, &issuer.url, location(&page)?, &format!("person={person}")).await?;
        let back = visitor.get(&issuer.url, &path(&location(&done)?.parse()?)).await?;
        Ok(path(&location(&back)?.parse()?))
    }

    /// A browser in which a person of the issuer has logged in.
    pub(super) async fn signed_on(node: &str, issuer: &Issuer, person: &str) -> Result<Self> {
        let mut visitor = Self::default();
        let back = Self::at_issuer(issuer, &visitor.begin(node, "/").await?, person).await?;
        visitor.get(node, &back).await?.expect(&[303])?;
        Ok(visitor)
    }

    /// A browser in which a local user has logged in.
    pub(super) async fn logged_in(node: &str, name: &str, password: &str) -> Result<Self> {
        let mut visitor = Self::default();
        visitor.send(Method::POST, node, "/login", &login_form(name, password)).await?.expect(&[303])?;
        Ok(visitor)
    }

    /// The hidden field of the forms on the account page.
    pub(super) async fn proof(&mut self, node: &str) -> Result<String> {
        let page = self.get(node, "/ui/account").await?.expect(&[200])?.text();
        Ok(format!("proof={}", between(&page, r#"name="proof" value=""#, "\"")?))
    }

    /// Clicks on "Create a token".
    pub(super) async fn ask_for_token(&mut self, node: &str) -> Result<Reply> {
        let proof = self.proof(node).await?;
        self.send(Method::POST, node, "/ui/account/token", &proof).await
    }

    pub(super) async fn token(&mut self, node: &str) -> Result<String> {
        let page = self.ask_for_token(node).await?.expect(&[200])?;
        ensure!(page.header("cache-control") == Some("no-store"), "a cache may keep the token");
        between(&page.text(), r#"<div id="token"><pre class="command"><code>"#, "<")
    }

    pub(super) async fn has_session(&mut self, node: &str) -> Result<bool> {
        Ok(self.get(node, "/ui/account").await?.expect(&[200, 303])?.status == 200)
    }
}

pub(super) fn login_form(name: &str, password: &str) -> String {
    form_urlencoded::Serializer::new(String::new()).extend_pairs([("name", name), ("password", password)]).finish()
}

pub(super) fn location(reply: &Reply) -> Result<&str> {
    reply.header("location").with_context(|| format!("no redirect: {} {}", reply.status, reply.text()))
}

fn path(url: &Url) -> String {
    format!("{}?{}", url.path(), url.query().unwrap_or_default())
}

pub(super) fn between(text: &str, before: &str, after: &str) -> Result<String> {
    let found = text.split_once(before).and_then(|(_, rest)| rest.split_once(after));
    Ok(found.with_context(|| format!("no {before} in {text}"))?.0.to_owned())
}
