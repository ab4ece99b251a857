//! Two forms that test the rules: whether an image may run, and what a client may do.

use actix_web::HttpRequest;
use maud::{Markup, html};

use super::{parameter, sentence, with_full_stop};
use crate::admission::explain::{Explanation, explained};
use crate::api::access::{ExplainedAccess, explain};
use crate::documents::policy::Mode;
use crate::http::error::HttpError;
use crate::node::Node;
use crate::pages::addresses::host;
use crate::pages::audit::with_rule_numbers;
use crate::pages::ui::{self, Tone, capitalized};

const PERMISSIONS: [&str; 8] = ["pull", "push", "manage", "follow", "follow-accounts", "report", "audit", "admin"];

/// The form about an image, with the answer if the request has `image`.
pub(super) async fn of_image(node: &Node, request: &HttpRequest) -> Result<Markup, HttpError> {
    let image = parameter(request, "image");
    let namespace = parameter(request, "namespace").unwrap_or_else(|| "default".to_owned());
    let answer = match &image {
        Some(image) => {
            let explanation = explained(&node.admission, namespace.clone(), image.clone(), None).await?;
            image_answer(&explanation, &host(request).await?)
        }
        None => html! {},
    };
    let content = html! {
        form.filters.check method="get" action="/ui/rules" {
            label.long {
                "Image"
                input name="image" value=[&image] placeholder="registry.example.com/team/app:v1" autocapitalize="none" required;
            }
            label { "Namespace" input name="namespace" value=(namespace) autocapitalize="none"; }
            button { "Check" }
        }
        (answer)
    };
    Ok(ui::card("May an image run?", &html! {}, &content))
}

/// The form about a client, with the answer if the request has `who`.
pub(super) async fn of_client(node: &Node, request: &HttpRequest) -> Markup {
    let who = parameter(request, "who");
    let repository = parameter(request, "repository");
    let may = parameter(request, "may").unwrap_or_else(|| "pull".to_owned());
    let is_partial = repository.is_none() && matches!(may.as_str(), "pull" | "push" | "manage");
    let answer = if who.is_none() {
        html! {}
    } else {
        match explain(&node.guard, request).await {
            Ok(access) => client_answer(&access, is_partial),
            Err(error) => ui::note(Tone::Bad, sentence(&error.message())),
        }
    };
    let content = html! {
        form.filters.check method="get" action="/ui/rules" {
            label { "Client" input name="who" value=[&who] placeholder="user:alice" autocapitalize="none" required; }
            label {
                "Permission"
                select name="may" { @for name in PERMISSIONS { option selected[name == may] { (name) } } }
            }
            label { "Repository" input name="repository" value=[&repository] placeholder="team/app" autocapitalize="none"; }
            button { "Check" }
        }
        (answer)
    };
    ui::card("What may a client do?", &html! {}, &content)
}

/// `is_partial` says that the question named no repository, although the permission is about repositories.
fn client_answer(access: &ExplainedAccess, is_partial: bool) -> Markup {
    let (tone, verdict) = if !access.allowed_for.is_empty() {
        (Tone::Warning, format!("Only as a member of {}", access.allowed_for.join(" or ")))
    } else if !access.allowed {
        (Tone::Bad, "No".to_owned())
    } else if is_partial {
        (Tone::Good, "Yes, in some repositories".to_owned())
    } else {
        (Tone::Good, "Yes".to_owned())
    };
    ui::note(tone, format!("{verdict}: {}", with_full_stop(&with_rule_numbers(&access.reason))))
}

/// `host` is the name of this registry.
fn image_answer(explanation: &Explanation, host: &str) -> Markup {
    if let Some(reason) = &explanation.invalid {
        return ui::note(Tone::Bad, format!("This is not the name of an image: {reason}."));
    }
    let is_local = explanation.reference.as_ref().is_some_and(|name| name.split('/').next() == Some(host));
    let has_findings = explanation.policies.iter().any(|policy| !policy.findings.is_empty());
    let is_enforced =
        explanation.policies.iter().all(|policy| policy.mode == Mode::Enforce || policy.findings.is_empty());
    let (tone, verdict) = match (explanation.allowed, has_findings) {
        (true, true) if is_enforced => (Tone::Warning, "may run, with a warning"),
        (true, true) => (Tone::Warning, "may run, but only because a policy does not enforce its rules"),
        (true, false) => (Tone::Good, "may run"),
        (false, _) => (Tone::Bad, "may not run"),
    };
    let reasons = reasons(explanation);
    let content = html! {
        p {
            @if explanation.allowed { "Yes, " } @else { "No, " }
            code { (explanation.reference.as_deref().unwrap_or("it")) } " " (verdict) "."
            @if is_local && explanation.digest.is_none() {
                " But this registry has no such image, or " code { "registry_names" } " in the settings lacks its host."
            }
            @if explanation.policies.is_empty() { " No policy covers this namespace." }
            @if let Some(reason) = &explanation.refusal { " " (sentence(reason)) }
            @if explanation.stale { " There is no quorum, so this may be out of date." }
        }
        @if !reasons.is_empty() { ul { @for reason in &reasons { li { (with_full_stop(reason)) } } } }
    };
    ui::notice(tone, &content)
}

fn reasons(explanation: &Explanation) -> Vec<String> {
    let mut reasons = Vec::from_iter(explanation.blocked.as_deref().map(capitalized));
    let mut matching = Vec::new();
    for policy in &explanation.policies {
        for finding in &policy.findings {
            reasons.push(format!("{} (policy {})", capitalized(&finding.reason), policy.name));
        }
        for rule in policy.rules.iter().filter(|rule| rule.matches) {
            matching.push(format!("{} ({} by policy {})", rule.name, rule.verb, policy.name));
        }
    }
    if !matching.is_empty() {
        reasons.push(format!("Matching rules: {}", matching.join(", ")));
    }
    reasons.extend(explanation.exceptions.iter().map(|name| format!("Exception: {name}")));
    reasons.extend(explanation.ended_exceptions.iter().map(|name| format!("An exception has ended: {name}")));
    for demand in &explanation.demands {
        for signature in &demand.signatures {
            let summary = capitalized(&signature.summary);
            reasons.push(match &signature.objection {
                Some(reason) => format!("{summary}: no {}, because {reason}", demand.demand),
                None => format!("{summary}: it counts"),
            });
        }
    }
    if explanation.allowed
        && let Some(image) = &explanation.runs_as
    {
        reasons.push(format!("It runs as {image}"));
    }
    reasons
}
