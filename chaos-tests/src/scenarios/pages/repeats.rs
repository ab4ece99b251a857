//! Sends every form after its session has expired, with a double click, and once more.
//!
//! The forms are found by following links, and are compared with the routes, so a new action is covered at once.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::accounts::{AccountKind, CompanyUsers};
use super::defects::DefectFinder;
use super::releases::push_by_digest;
use super::window::{BrowserWindow, Screen};
use crate::browser::Driver;
use crate::client::Client;
use crate::image::{Image, random_bytes};

/// The declarations of all routes.
const ROUTES: &str = include_str!("../../../../src/http/route.rs");

/// A team that nothing else uses.
const TEAM: &str = "mobile";

/// Follows the links within some pages, and returns the address of a page for each path that is linked or has a form.
const FIND_OFFERS: &str = "
    const starts = arguments[0], open = [...starts], offers = {};
    return (async () => {
        for (const address of open) {
            const page = new DOMParser().parseFromString(await (await fetch(address)).text(), 'text/html');
            for (const form of page.querySelectorAll('main form[method=post]')) offers[form.getAttribute('action')] ??= address;
            for (const link of page.querySelectorAll('main a[href^=\"/ui/\"]')) {
                const target = link.getAttribute('href'), [path] = target.split('?');
                offers[path] ??= target;
                if (starts.includes(path) && !open.includes(target) && open.length < 200) open.push(target);
            }
        }
        return offers;
    })();";

/// Ticks the first box of the form that leads to a plan, and types the values of the first argument into the fields with
/// these names. Returns whether there is such a form.
const ANSWER: &str = "
    const form = document.querySelector('main form:has([name=review])');
    form?.querySelector('[type=checkbox]')?.click();
    for (const [name, value] of Object.entries(arguments[0])) {
        const field = form?.querySelector(`input[name=${name}]:not([type=hidden])`);
        if (field) field.value = value;
    }
    return form !== null;";

/// Returns the form whose address begins with the first argument as HTML, or null.
const READ_FORM: &str =
    "return document.querySelector(`main form[method=post][action^='${arguments[0]}']`)?.outerHTML ?? null";

/// Clicks on the button of that form a number of times, and counts how often the browser sends it.
const CLICK: &str = "
    sessionStorage.sent = 0;
    addEventListener('submit', (event) => { if (!event.defaultPrevented) sessionStorage.sent++; });
    const button = document.querySelector(`main form[method=post][action^='${arguments[0]}'] button`);
    for (let click = 0; click < arguments[1]; click++) button.click();";

/// Sends a form that is given as HTML, as a browser without scripts does after a second click.
const SEND_AGAIN: &str = "
    document.body.insertAdjacentHTML('beforeend', arguments[0]);
    document.body.lastElementChild.submit();";

pub(super) async fn try_all(driver: &Driver, users: &CompanyUsers, finder: &DefectFinder<'_>) -> Result<()> {
    let screen = Screen { width: 390, is_dark: true };
    BrowserWindow::with(driver, users, screen, async |window| {
        let routes = form_routes();
        ensure!(routes.len() > 15, "the routes were not found: {routes:?}");
        let mut untried = routes.clone();
        for route in routes {
            if !untried.contains(route)
                || !go_to_form(window, route).await.with_context(|| format!("finding {route}"))?
            {
                continue;
            }
            let mut next = Some(route);
            while let Some(route) = next.take() {
                untried.remove(route);
                send_repeatedly(window, finder, route).await.with_context(|| format!("the form for {route}"))?;
                // Some forms are only offered as the Undo of another one.
                for other in &untried {
                    if form(window, other).await?.is_some() {
                        next = Some(*other);
                    }
                }
            }
        }
        ensure!(untried.is_empty(), "no page offers {untried:?}: let `fill` create what they need");
        Ok(())
    })
    .await
}

/// The routes below `/ui` that accept POST, up to their first parameter.
fn form_routes() -> BTreeSet<&'static str> {
    let declarations = ROUTES.split("Resource::new(\"").filter(|rest| rest.starts_with("/ui/"));
    let posting = declarations.filter(|rest| rest.split("])").next().is_some_and(|methods| methods.contains("POST")));
    posting.filter_map(|rest| rest.split(['"', '{']).next()).collect()
}

/// Gives each action something to do. Returns a word that is in the names of these things.
async fn fill(api: &Client) -> Result<String> {
    let name = format!("r{:08x}", rand::random::<u32>());
    let repository = format!("{TEAM}/{name}");
    let push = async |repository: &str, tags: &[&str]| {
        let image = Image::random(&mut rand::rng(), &[200]);
        push_by_digest(api, repository, &image, &Vec::from_iter(tags.iter().map(ToString::to_string))).await?;
        anyhow::Ok(image.digest)
    };
    push(&repository, &["live", "gone"]).await?;
    push(&repository, &["live"]).await?;
    for deleted in ["gone".to_owned(), push(&repository, &[]).await?] {
        api.delete(&format!("/v2/{repository}/manifests/{deleted}")).await?.expect(&[202])?;
    }
    push(&format!("{repository}-old"), &["v1"]).await?;
    api.delete(&format!("/api/v1/repositories/{repository}-old")).await?.expect(&[200])?;

    let tokens = [(); 2].map(|()| json!({"sha256": hex::encode(random_bytes(&mut rand::rng(), 32))}));
    let rule = json!({"who": [format!("group:{name}")], "may": "push", "repositories": [repository]});
    let documents = [
        json!({"kind": "robot", "name": format!("{TEAM}.{name}"), "team": TEAM, "tokens": tokens}),
        json!({"kind": "access", "name": TEAM, "rules": [rule]}),
        json!({"kind": "retention", "name": TEAM, "rules": [{"repositories": repository, "keep_newest": 50}]}),
    ];
    api.apply(&documents.map(|document| document.to_string()).join("\n---\n")).await?;
    Ok(name)
}

/// Finds the form for a route, and answers its questions. Returns `false` if no page has a link to it.
async fn go_to_form(window: &BrowserWindow<'_>, route: &str) -> Result<bool> {
    window.log_in(AccountKind::Administrator).await?;
    let name = fill(&window.users.client(AccountKind::Administrator)).await?;
    let starts = json!([format!("/ui/repositories/{TEAM}/{name}"), format!("/ui/teams/{TEAM}"), "/ui/account"]);
    let offers: BTreeMap<String, String> = window.run(FIND_OFFERS, vec![starts]).await?;
    let Some((_, address)) = offers.iter().find(|(path, _)| path.starts_with(route)) else { return Ok(false) };
    window.go(address).await?;
    let answers = json!({
        "name": format!("{TEAM}.{name}-new"),
        "to": format!("{TEAM}/{name}/copy"),
        "patterns": format!("{TEAM}/**"),
        "keep_newest": "60",
    });
    if window.run(ANSWER, vec![answers]).await? {
        window.click("Review", "").await?;
    }
    ensure!(form(window, route).await?.is_some(), "the answers do not lead to its form");
    Ok(true)
}

async fn form(window: &BrowserWindow<'_>, route: &str) -> Result<Option<String>> {
    window.run(READ_FORM, vec![json!(route)]).await
}

/// Tries the form for a route that the window shows. Ends on the page that answers its repetition.
async fn send_repeatedly(window: &BrowserWindow<'_>, finder: &DefectFinder<'_>, route: &str) -> Result<()> {
    let api = window.users.client(AccountKind::Administrator);
    let label = route.trim_matches('/').replace('/', "-");
    let before = changes(&api).await?;
    window.browser.delete_all_cookies().await?;
    window.run_and_leave(CLICK, vec![json!(route), json!(1)]).await?;
    ensure!(window.address().await?.starts_with("/login"), "an expired session does not lead to the login page");
    window.enter_password(AccountKind::Administrator).await?;
    let sent = form(window, route).await?.context("the login does not lead back to the form")?;
    ensure!(changes(&api).await? == before, "it was carried out without a session");
    finder.examine(window, &format!("{label}-plan"), 200).await?;

    window.run_and_leave(CLICK, vec![json!(route), json!(2)]).await?;
    let count: String = window.run("return sessionStorage.sent", Vec::new()).await?;
    ensure!(count == "1", "a double click has sent the form {count} times");
    ensure!(window.status().await? == 200, "it was refused");
    let after = changes(&api).await?;
    ensure!(after != before || route.starts_with("/ui/account/"), "it has changed nothing");

    window.browser.refresh().await?;
    is_truthful(window, &[200, 409]).await.context("after a reload")?;
    window.run_and_leave(SEND_AGAIN, vec![json!(sent)]).await?;
    is_truthful(window, &[409]).await.context("after it was sent again")?;
    ensure!(changes(&api).await? == after, "it was carried out twice");
    finder.examine(window, &format!("{label}-again"), 409).await
}

/// Checks that the window shows no token, and does not deny a change that has been made.
async fn is_truthful(window: &BrowserWindow<'_>, statuses: &[u16]) -> Result<()> {
    let status = window.status().await?;
    ensure!(statuses.contains(&status), "the status is {status}");
    let text = window.text().await?.to_lowercase();
    ensure!(status == 200 || text.contains("already sent") || text.contains("sent this form before"), "it is refused");
    ensure!(!text.contains("nothing was changed"), "the page denies the change");
    ensure!(!text.contains("--password-stdin"), "the page shows a token");
    Ok(())
}

/// Texts that differ after each change of the team's images, and of any document.
async fn changes(api: &Client) -> Result<[String; 2]> {
    let mut since = "0".to_owned();
    let mut last = Value::Null;
    loop {
        let path = format!("/api/v1/watch?wait=0&repository={TEAM}/**&since={since}");
        let page = api.get(&path).await?.expect(&[200])?.json();
        let next = page["next"].to_string().replace('"', "");
        if let Some(event) = page["events"].as_array().and_then(|events| events.last()) {
            last = event.clone();
        } else if next == since {
            break;
        }
        since = next;
    }
    Ok([last.to_string(), api.get("/api/v1/documents").await?.expect(&[200])?.json()["versions"].to_string()])
}
