//! Turns the error of an action into the words of its form, and finds the field that has caused it.
//!
//! Errors begin with their place, as in `access/pay: rules[0].repositories: …`. That means nothing to somebody who has
//! filled in a form, but it names the field.

use flotilla_raft::DocumentName;

use super::kinds::ActionKind;
use crate::http::error::{Code, HttpError};
use crate::pages::ui;

/// The keys of documents, each with the text field that sets it.
const TEXT_FIELDS: [(&str, &str); 10] = [
    ("repositories", "patterns"),
    ("patterns", "patterns"),
    ("who", "name"),
    ("name", "name"),
    ("to", "to"),
    ("tags", "tags"),
    ("keep_newest", "keep_newest"),
    ("keep_for", "keep_for"),
    ("keep_pulled", "keep_pulled"),
    ("keep_tags", "keep_tags"),
];

/// Why an action is refused.
pub(super) struct Mistake {
    /// The text field to correct; `None` if the reason is about none of them.
    pub(super) field: Option<&'static str>,
    pub(super) reason: String,
}

impl Mistake {
    pub(super) fn of(kind: ActionKind, error: &HttpError) -> Self {
        let message = error.message();
        let mut reason = message.as_str();
        // The target is all that the form of a promotion asks for.
        let mut field = if kind == ActionKind::Promote { Some("to") } else { None };
        while let Some((place, rest)) = reason.split_once(": ") {
            let key = place.rsplit('.').next().and_then(|last| last.split('[').next()).unwrap_or_default();
            let named = TEXT_FIELDS.iter().find(|(known, _)| *known == key).map(|(_, name)| *name);
            let is_place = named.is_some() || place.contains('[') || place.parse::<DocumentName>().is_ok();
            if !is_place || place.contains(' ') {
                break;
            }
            field = named.filter(|name| kind.has_inputs() && kind.fields().contains(name)).or(field);
            reason = rest;
        }
        Self { field, reason: ui::with_quotes(&ui::with_readable_times(reason)) }
    }
}

/// 400 for the text in a field.
pub(super) fn invalid_field(name: &str, reason: impl std::fmt::Display) -> HttpError {
    HttpError::bad_request(Code::Unsupported, format!("{name}: {reason}"))
}
