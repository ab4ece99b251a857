//! The members of a team: the clients that the rules of its access document name.
//!
//! A change edits the text, so that it keeps its comments and its style. The result is parsed again, and if it does not say
//! exactly what was wanted, the document is written anew.

pub(super) mod editing;
#[cfg(test)]
mod tests;

use serde::Deserialize;
use serde_json::Value;

use super::access::{AccessRules, LIST_MAX, Permission};
use super::source::SOURCE_COMMENT;
use super::{InvalidDocument, yaml};
use crate::values::syntax::or_empty;

/// What one rule allows one client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TeamMember {
    /// The client, as access rules name it.
    pub(crate) who: String,
    pub(crate) may: Permission,
    /// Patterns for repositories.
    pub(crate) repositories: Vec<String>,
}

impl TeamMember {
    /// What the rule allows, and where, as in `push pay/app pay/web`.
    pub(crate) fn permission(&self) -> String {
        format!("{} {}", self.may, self.repositories.join(" "))
    }
}

/// The members in a team's access document, in the order of the text. A client appears once for each rule that names it.
///
/// # Errors
/// The text is not a valid access document with a name.
pub(crate) fn of(text: &str) -> Result<Vec<TeamMember>, InvalidDocument> {
    let mut members = Vec::new();
    for MemberRule { who, may, repositories } in TeamRules::parse(text)?.rules {
        members.extend(who.into_iter().map(|who| TeamMember { who, may, repositories: repositories.clone() }));
    }
    Ok(members)
}

/// The text of a team's access document with one more member, in an equal rule if there is one. The client's other rules
/// stay. `text` is `None` if there is no document yet.
///
/// # Errors
/// The member is invalid, or the text is not a valid access document of this team.
pub(crate) fn with(team: &str, text: Option<&str>, member: &TeamMember) -> Result<String, InvalidDocument> {
    let rule = MemberRule { who: vec![member.who.clone()], may: member.may, repositories: member.repositories.clone() };
    let alone = TeamRules { name: team.to_owned(), rules: vec![rule.clone()] }.written();
    // The number of the rule would mean nothing to somebody who has filled in a form.
    AccessRules::read(&alone, true)
        .map_err(|invalid| InvalidDocument(invalid.0.replacen("rules[0].", "", 1).replacen("who[0]", "name", 1)))?;
    let text = text.unwrap_or(&alone);
    let mut wanted = TeamRules::parse(text)?;
    if wanted.name != team {
        return Err(InvalidDocument(format!("name: expected {team}")));
    }
    if of(text)?.contains(member) {
        return Ok(text.to_owned());
    }

    let is_equal = |other: &MemberRule| {
        other.may == rule.may && other.repositories == rule.repositories && other.who.len() < LIST_MAX
    };
    if let Some(number) = wanted.rules.iter().position(is_equal) {
        wanted.rules[number].who.push(member.who.clone());
        return wanted.text(text, |text| editing::with_client(text, number, &quoted(&member.who)));
    }
    let entry = if text.contains("\"kind\"") { rule.as_json() } else { rule.as_yaml() };
    wanted.rules.push(rule);
    wanted.text(text, |text| editing::with_rule(text, &entry))
}

/// The text of a team's access document in which no rule names a client. Rules that name nobody else are removed.
///
/// # Errors
/// The text is not a valid access document with a name.
pub(crate) fn without(text: &str, who: &str) -> Result<String, InvalidDocument> {
    let former = TeamRules::parse(text)?;
    let mut wanted = former.clone();
    for rule in &mut wanted.rules {
        rule.who.retain(|client| client != who);
    }
    wanted.rules.retain(|rule| !rule.who.is_empty());
    if wanted == former {
        return Ok(text.to_owned());
    }
    wanted.text(text, |text| edited_without(text, &former.rules, who))
}

/// Removes a client from the text of some rules. It begins at the end, so that the numbers stay valid.
fn edited_without(text: &str, rules: &[MemberRule], who: &str) -> Option<String> {
    let mut text = text.to_owned();
    for (number, rule) in rules.iter().enumerate().rev() {
        if rule.who.iter().all(|client| client == who) {
            text = editing::without_rule(&text, number)?;
            continue;
        }
        for (position, client) in rule.who.iter().enumerate().rev() {
            // An alias has no list to edit. It changes with its anchor.
            if client == who
                && let Some(edited) = editing::without_client(&text, number, position)
            {
                text = edited;
            }
        }
    }
    Some(text)
}

/// Everything that a named access document can say.
#[derive(Clone, PartialEq, Eq, Deserialize)]
struct TeamRules {
    name: String,
    #[serde(default, deserialize_with = "or_empty")]
    rules: Vec<MemberRule>,
}

#[derive(Clone, PartialEq, Eq, Deserialize)]
struct MemberRule {
    who: Vec<String>,
    may: Permission,
    repositories: Vec<String>,
}

impl TeamRules {
    fn parse(text: &str) -> Result<Self, InvalidDocument> {
        // The default document has more fields, which would be lost if it were written anew.
        if AccessRules::parse(text)?.1.name.is_none() {
            return Err(InvalidDocument("name: only the access document of a team has members".to_owned()));
        }
        yaml(text)
    }

    /// A text with these rules, as close to the `former` one as possible. `edit` gets lines that all end with `\n`.
    fn text(&self, former: &str, edit: impl FnOnce(&str) -> Option<String>) -> Result<String, InvalidDocument> {
        let lines: String = former.lines().flat_map(|line| [line, "\n"]).collect();
        let is_right = |text: &String| {
            source_comments(text) == source_comments(former) && Self::parse(text).is_ok_and(|found| found == *self)
        };
        let text = match edit(&lines).filter(is_right) {
            Some(edited) => edited,
            None => {
                let comments = lines.split_inclusive('\n').filter(|line| line.trim_start().starts_with('#'));
                format!("{}{}", String::from_iter(comments), self.written())
            }
        };
        if Self::parse(&text)? != *self {
            return Err(InvalidDocument("this document can only be changed with `flotilla edit`".to_owned()));
        }
        Ok(if former.contains("\r\n") { text.replace('\n', "\r\n") } else { text })
    }

    fn written(&self) -> String {
        let is_plain = yaml::<Option<String>>(&self.name).is_ok_and(|read| read.as_ref() == Some(&self.name));
        let name = if is_plain { self.name.clone() } else { quoted(&self.name) };
        let mut text = format!("kind: access\nname: {name}\nrules:\n");
        for rule in &self.rules {
            text.push_str(&format!("  - {}\n", rule.as_yaml()));
        }
        text
    }
}

impl MemberRule {
    fn as_yaml(&self) -> String {
        format!("{{who: {}, may: {}, repositories: {}}}", list(&self.who), self.may, list(&self.repositories))
    }

    fn as_json(&self) -> String {
        format!(
            r#"{{"who": {}, "may": "{}", "repositories": {}}}"#,
            list(&self.who),
            self.may,
            list(&self.repositories)
        )
    }
}

fn source_comments(text: &str) -> Vec<&str> {
    text.lines().filter(|line| line.starts_with(SOURCE_COMMENT)).collect()
}

/// A list that is valid in YAML and in JSON.
pub(super) fn list(texts: &[String]) -> String {
    format!("[{}]", Vec::from_iter(texts.iter().map(|text| quoted(text))).join(", "))
}

/// A text that is valid in YAML and in JSON.
pub(super) fn quoted(text: &str) -> String {
    Value::from(text).to_string()
}
