//! A browser that reads the forms of a page, and lets a test change them before they are sent.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use chaos_tests::client::{Client, Method, Reply};
use regex_lite::Regex;

/// A form that is sent with POST.
#[derive(Debug, Clone)]
pub(super) struct PostForm {
    pub(super) path: String,
    pub(super) fields: BTreeMap<String, String>,
}

impl PostForm {
    /// All such forms of a page, with their hidden fields.
    pub(super) fn all_in(page: &str) -> Result<Vec<Self>> {
        let hidden = Regex::new(r#"<input type="hidden" name="([^"]*)" value="([^"]*)""#)?;
        let mut forms = Vec::new();
        for rest in page.split("<form").skip(1) {
            let form = rest.split("</form>").next().unwrap_or_default();
            let (attributes, _) = form.split_once('>').context("a form")?;
            if attributes.contains(r#"method="post""#) {
                let fields = hidden.captures_iter(form).map(|field| (field[1].to_owned(), unescaped(&field[2])));
                forms.push(Self { path: between(attributes, "action=\"", "\"")?, fields: fields.collect() });
            }
        }
        Ok(forms)
    }

    /// The only such form of a page.
    pub(super) fn only_in(page: &str) -> Result<Self> {
        let mut forms = Self::all_in(page)?;
        ensure!(forms.len() == 1, "{} forms in {page}", forms.len());
        Ok(forms.remove(0))
    }

    pub(super) fn with(&self, name: &str, value: &str) -> Self {
        let mut form = self.clone();
        form.fields.insert(name.to_owned(), value.to_owned());
        form
    }
}

/// A client with the cookie of a session, or without one.
pub(super) struct FormBrowser {
    client: Client,
    cookie: String,
}

impl FormBrowser {
    pub(super) fn without_session(client: Client) -> Self {
        Self { client, cookie: "other=1".to_owned() }
    }

    pub(super) async fn logged_in(client: Client, name: &str, password: &str) -> Result<Self> {
        let browser = Self::without_session(client);
        let form = PostForm { path: "/login".to_owned(), fields: BTreeMap::new() };
        let welcome = browser.post(&form.with("name", name).with("password", password), &[]).await?.expect(&[303])?;
        let cookie = welcome.header("set-cookie").and_then(|line| line.split(';').next()).context("a cookie")?;
        Ok(Self { cookie: cookie.to_owned(), ..browser })
    }

    /// This browser with another client, such as one that sends a password.
    pub(super) fn over(&self, client: Client) -> Self {
        Self { client, cookie: self.cookie.clone() }
    }

    pub(super) async fn get(&self, address: &str, headers: &[(&str, &str)]) -> Result<Reply> {
        let headers = [headers, &[("cookie", self.cookie.as_str())][..]].concat();
        Ok(self.client.send(Method::GET, address, &headers, Bytes::new()).await?)
    }

    pub(super) async fn post(&self, form: &PostForm, headers: &[(&str, &str)]) -> Result<Reply> {
        let usual = [("cookie", self.cookie.as_str()), ("content-type", "application/x-www-form-urlencoded")];
        let body = form_urlencoded::Serializer::new(String::new()).extend_pairs(&form.fields).finish();
        Ok(self.client.send(Method::POST, &form.path, &[headers, &usual[..]].concat(), body.into()).await?)
    }

    /// The text of a page that has this status.
    pub(super) async fn page(&self, address: &str, status: u16) -> Result<String> {
        Ok(self.get(address, &[]).await?.expect(&[status])?.text())
    }

    /// The proof in the forms of this session.
    pub(super) async fn proof(&self) -> Result<String> {
        between(&self.page("/ui/account", 200).await?, r#"name="proof" value=""#, "\"")
    }

    /// The form below the plan of an action.
    pub(super) async fn plan(&self, address: &str) -> Result<PostForm> {
        PostForm::only_in(&self.page(address, 200).await?)
    }

    /// Sends a form that must work, and returns the page with the result.
    pub(super) async fn confirm(&self, form: &PostForm) -> Result<String> {
        let reply = self.post(form, &[]).await?.expect(&[200, 303])?;
        let Some(location) = reply.header("location") else { return Ok(reply.text()) };
        ensure!(location.starts_with("/ui/actions/result?"), "{location}");
        self.page(location, 200).await
    }

    /// Opens the plan of an action, and confirms it.
    pub(super) async fn act(&self, address: &str) -> Result<String> {
        self.confirm(&self.plan(address).await?).await
    }

    /// Clicks on "Undo" in a result.
    pub(super) async fn undo(&self, result: &str) -> Result<String> {
        self.confirm(&PostForm::only_in(result)?).await
    }

    /// Sends a form that has made its change before, and returns the page.
    pub(super) async fn was_sent(&self, form: &PostForm) -> Result<String> {
        let page = self.post(form, &[]).await?.expect(&[409])?.text();
        ensure!(page.contains("Already sent") && !page.contains("othing was changed"), "{page}");
        Ok(page)
    }

    /// Sends a form whose plan no longer holds.
    pub(super) async fn is_outdated(&self, form: &PostForm) -> Result<()> {
        let page = self.post(form, &[]).await?.expect(&[412])?.text();
        ensure!(page.contains("Things have changed") && page.contains("Review again"), "{page}");
        Ok(())
    }
}

pub(super) fn between(text: &str, before: &str, after: &str) -> Result<String> {
    let found = text.split_once(before).and_then(|(_, rest)| rest.split_once(after));
    Ok(unescaped(found.with_context(|| format!("no {before} in {text}"))?.0))
}

pub(super) fn unescaped(text: &str) -> String {
    text.replace("&quot;", "\"").replace("&lt;", "<").replace("&gt;", ">").replace("&amp;", "&")
}
