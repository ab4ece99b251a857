//! Does each action with each kind of account, and one of them by keyboard.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::accounts::{AccountKind, CompanyUsers};
use super::defects::DefectFinder;
use super::trials::{ActionTrial, OfferedAt, TriedAction};
use super::window::{BrowserWindow, Screen};
use crate::browser::Driver;

/// Returns the address and the fields of the form that carries an action out.
const READ_FORM: &str = "
    const form = document.querySelector('main form[method=post]');
    return {action: form.getAttribute('action'), fields: Object.fromEntries(new FormData(form))};";

/// Sends such a form with the proof on the current page, and returns the status and the text of the response. Without a
/// session, it forbids the browser to ask for a password.
const SEND_FORM: &str = "
    const proof = document.querySelector('[name=proof]')?.value ?? '';
    const body = new URLSearchParams({...arguments[0].fields, proof});
    return fetch(arguments[0].action, {method: 'POST', body, credentials: proof ? 'same-origin' : 'omit'})
        .then(async (response) => [response.status, await response.text()]);";

pub(super) async fn try_all(driver: &Driver, users: &CompanyUsers, finder: &DefectFinder<'_>) -> Result<()> {
    for screen in Screen::ALL {
        BrowserWindow::with(driver, users, screen, async |window| as_administrator(window, finder).await).await?;
    }
    BrowserWindow::with(driver, users, Screen::DESKTOP, async |administrator| {
        administrator.log_in(AccountKind::Administrator).await?;
        BrowserWindow::with(driver, users, Screen::DESKTOP, async |window| as_others(window, administrator).await).await
    })
    .await?;
    BrowserWindow::with(driver, users, Screen::DESKTOP, async |window| by_keyboard(window).await).await
}

/// Also examines each page on the way.
async fn as_administrator(window: &BrowserWindow<'_>, finder: &DefectFinder<'_>) -> Result<()> {
    let account = AccountKind::Administrator;
    window.log_in(account).await?;
    for action in TriedAction::ALL {
        carry_out(window, account, action, Some(finder)).await.with_context(|| format!("{action:?} as {account:?}"))?;
    }
    confirm_too_late(window, finder).await
}

async fn as_others(window: &BrowserWindow<'_>, administrator: &BrowserWindow<'_>) -> Result<()> {
    for account in AccountKind::ALL.into_iter().filter(|account| *account != AccountKind::Administrator) {
        window.log_in(account).await?;
        for action in TriedAction::ALL {
            let result = if action.is_allowed_for(account) {
                carry_out(window, account, action, None).await
            } else {
                be_refused(window, administrator, action).await
            };
            result.with_context(|| format!("{action:?} as {account:?}"))?;
        }
        println!("tried each action as {account:?}");
    }
    Ok(())
}

/// Does an action, and undoes it if that is possible.
async fn carry_out(
    window: &BrowserWindow<'_>,
    account: AccountKind,
    action: TriedAction,
    finder: Option<&DefectFinder<'_>>,
) -> Result<()> {
    let api = window.users.client(AccountKind::Administrator);
    let trial = ActionTrial::prepare(action, &api).await?;
    go_to_plan(window, &trial, finder).await?;
    ensure!(!trial.is_done(&api).await?, "it was done before it was confirmed");
    window.click(action.verb(), "").await?;
    ensure!(trial.is_done(&api).await?, "it was not done");
    examine(window, action, "result", finder).await?;
    if action.can_be_undone_by(account) {
        window.click("Undo", "").await?;
        ensure!(!trial.is_done(&api).await?, "it was not undone");
    } else {
        ensure!(window.control("Undo", "").await?.is_none(), "it offers an undo that cannot work");
    }
    Ok(())
}

async fn go_to_plan(window: &BrowserWindow<'_>, trial: &ActionTrial, finder: Option<&DefectFinder<'_>>) -> Result<()> {
    let OfferedAt { page, words, row } = trial.offered_at();
    window.go(&page).await?;
    window.click(words, &row).await?;
    if trial.action.has_questions() {
        if let Some((label, text)) = trial.answer() {
            window.fill(label, &text).await?;
        }
        examine(window, trial.action, "questions", finder).await?;
        window.click("Review", "").await?;
    }
    window.shows(&["What will happen"]).await?;
    examine(window, trial.action, "plan", finder).await
}

async fn examine(
    window: &BrowserWindow<'_>,
    action: TriedAction,
    step: &str,
    finder: Option<&DefectFinder<'_>>,
) -> Result<()> {
    let Some(finder) = finder else { return Ok(()) };
    finder.examine(window, &format!("action-{action:?}-{step}").to_lowercase(), 200).await
}

/// The action is not offered. Its plan and its form, both taken from an administrator, are refused.
async fn be_refused(window: &BrowserWindow<'_>, administrator: &BrowserWindow<'_>, action: TriedAction) -> Result<()> {
    let api = window.users.client(AccountKind::Administrator);
    let trial = ActionTrial::prepare(action, &api).await?;
    let OfferedAt { page, words, row } = trial.offered_at();
    window.go(&page).await?;
    ensure!(window.control(words, &row).await?.is_none(), "it is offered");

    go_to_plan(administrator, &trial, None).await?;
    window.go(&administrator.address().await?).await?;
    let status = window.status().await?;
    let is_at_login = window.address().await?.starts_with("/login");
    ensure!(is_at_login || [403, 404].contains(&status), "its plan has the status {status}");

    let form: Value = administrator.run(READ_FORM, Vec::new()).await?;
    window.go("/ui/account").await?;
    let (status, text): (u16, String) = window.run(SEND_FORM, vec![form]).await?;
    ensure!([401, 403, 404].contains(&status), "its form gets the status {status}");
    ensure!(!text.contains("does not belong to your session"), "its form is only refused for its proof");
    ensure!(!trial.is_done(&api).await?, "it was done");
    Ok(())
}

/// A tag moves between the plan to delete it and the confirmation.
async fn confirm_too_late(window: &BrowserWindow<'_>, finder: &DefectFinder<'_>) -> Result<()> {
    let api = window.users.client(AccountKind::Administrator);
    let trial = ActionTrial::prepare(TriedAction::DeleteTag, &api).await?;
    go_to_plan(window, &trial, None).await?;
    trial.push(&api, "second, again", &["v1"]).await?;
    window.click(trial.action.verb(), "").await?;
    ensure!(!trial.is_done(&api).await?, "a tag was deleted that has moved since its plan");
    finder.examine(window, "action-too-late", 412).await
}

/// Searches for a repository, deletes one of its tags, and undoes that.
async fn by_keyboard(window: &BrowserWindow<'_>) -> Result<()> {
    let api = window.users.client(AccountKind::Administrator);
    let trial = ActionTrial::prepare(TriedAction::DeleteTag, &api).await?;
    window.log_in(AccountKind::Owner).await?;
    window.press("/").await?;
    window.press(trial.name.as_str()).await?;
    window.enter().await?;
    let address = window.address().await?;
    ensure!(address == format!("/ui/search?q={}", trial.name), "the key / has led to {address}");
    for words in [trial.repository.as_str(), "v1", "Delete", trial.action.verb()] {
        window.tab_and_enter(words, "").await?;
    }
    ensure!(trial.is_done(&api).await?, "the tag was not deleted");
    window.tab_and_enter("Undo", "").await?;
    ensure!(!trial.is_done(&api).await?, "the tag was not restored");
    Ok(())
}
