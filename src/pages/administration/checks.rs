//! Two forms that test the rules: whether an image may run, and what a client may do.

use actix_web::HttpRequest;
use maud::{Markup, html};

use super::{parameter, sentence, with_code, with_full_stop};
use crate::access::audit::with_rule_numbers;
use crate::admission::explain::{AskedPod, coverage};
use crate::api::access::{ExplainedAccess, explain};
use crate::documents::policy::Mode;
use crate::http::error::HttpError;
use crate::node::Node;
use crate::node::scanning::enforcement::NoWebhook;
use crate::pages::ui::{self, TextField, Tone};
use crate::pages::verdict;
use crate::registry::view::View;
use crate::values::name;

const PERMISSIONS: [&str; 8] = ["pull", "push", "manage", "follow", "follow-accounts", "report", "audit", "admin"];

/// The form about an image, with the answer if the request has `image`. With only `namespace`, it names the policies for that.
pub(super) async fn of_image(node: &Node, request: &HttpRequest) -> Result<Markup, HttpError> {
    let image = parameter(request, "image");
    let namespace = parameter(request, "namespace").unwrap_or_else(|| "default".to_owned());
    let mistake = name::check_namespace(&namespace).err();
    let is_asked = image.is_some() || parameter(request, "namespace").is_some();
    let answer = if is_asked && mistake.is_none() {
        image_answer(node, request, image.as_deref(), &namespace).await?
    } else {
        html! {}
    };
    let content = html! {
        form.filters.check method="get" action="/ui/rules" {
            label.long {
                "Image"
                input name="image" value=[&image] placeholder="registry.example.com/team/app:v1" autocapitalize="none";
            }
            (TextField { error: mistake.as_deref(), ..TextField::new("Namespace", "namespace", Some(&namespace)) })
            button { "Check" }
        }
        (answer)
    };
    Ok(ui::card("May an image run?", &html! {}, &content))
}

async fn image_answer(
    node: &Node,
    request: &HttpRequest,
    image: Option<&str>,
    namespace: &str,
) -> Result<Markup, HttpError> {
    let policies = node.admission.policies().await;
    let selected = || policies.iter().flat_map(|all| all.iter()).filter(|policy| policy.selects(namespace));
    let answer = match (image, &policies) {
        (Some(image), _) => {
            let explanation =
                node.admission.explain(&View::of(request)?, image, AskedPod::in_namespace(namespace)).await?;
            verdict::in_full(&explanation, namespace)
        }
        (None, Ok(_)) => {
            html! { p { (coverage(namespace, selected().map(|policy| (policy.name.as_str(), policy.mode)))) } }
        }
        (None, Err(error)) => ui::note(Tone::Bad, sentence(&error.message())),
    };
    let is_enforcing = selected().any(|policy| policy.mode == Mode::Enforce);
    let no_webhook = if is_enforcing { NoWebhook::find(node).await } else { None };
    Ok(html! {
        (answer)
        @if let Some(lack) = no_webhook {
            (ui::note(Tone::Warning, with_code(&format!("Only webhooks enforce policies, and {}.", lack.reason()))))
        }
    })
}

/// The form about a client, with the answer if the request has `who`.
pub(super) async fn of_client(node: &Node, request: &HttpRequest) -> Markup {
    let who = parameter(request, "who");
    let repository = parameter(request, "repository");
    let may = parameter(request, "may").unwrap_or_else(|| "pull".to_owned());
    let is_partial = repository.is_none() && matches!(may.as_str(), "pull" | "push" | "manage");
    let mistake = repository.as_deref().and_then(|text| name::repository(text).err());
    let answer = if who.is_none() || mistake.is_some() {
        html! {}
    } else {
        match explain(&node.guard, request).await {
            Ok(access) => client_answer(&access, is_partial),
            Err(error) => ui::note(Tone::Bad, sentence(&error.message())),
        }
    };
    let content = html! {
        form.filters.check method="get" action="/ui/rules" {
            (TextField { placeholder: Some("alice"), is_required: true, ..TextField::new("Client", "who", who.as_deref()) })
            label {
                "Permission"
                select name="may" { @for name in PERMISSIONS { option selected[name == may] { (name) } } }
            }
            (TextField {
                placeholder: Some("team/app"),
                error: mistake.as_deref(),
                ..TextField::new("Repository", "repository", repository.as_deref())
            })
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
