//! The rules of a team's retention document as a form shows them. A change edits the text, so that the rest keeps its
//! comments and its style.

use serde::Deserialize;
use serde_json::Value;
use sha2::{Digest, Sha256};

use super::{RetentionRules, one_or_several};
use crate::documents::members::{editing, list, quoted};
use crate::documents::{InvalidDocument, yaml};
use crate::values::syntax::or_empty;

/// A rule as it is written.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct RuleFields {
    pub(crate) repositories: String,
    #[serde(deserialize_with = "one_or_several")]
    pub(crate) tags: Option<Vec<String>>,
    pub(crate) keep_newest: usize,
    pub(crate) count: String,
    pub(crate) keep_for: String,
    pub(crate) keep_pulled: String,
    pub(crate) keep_tags: Vec<String>,
    pub(crate) history: String,
}

/// The rules of a document that only differ in their repositories. A team's path takes two, which the form shows as one.
#[derive(Default)]
pub(crate) struct FormRule {
    pub(crate) patterns: Vec<String>,
    /// Without `repositories`.
    pub(crate) fields: RuleFields,
    /// What it keeps, as a sentence.
    pub(crate) words: String,
}

/// Everything that a named document can say.
#[derive(PartialEq, Deserialize)]
struct TeamRetention {
    name: String,
    #[serde(default, deserialize_with = "or_empty")]
    rules: Vec<RuleFields>,
    scans: Option<Value>,
}

impl FormRule {
    /// The rules in a team's document.
    pub(crate) fn all_in(text: &str) -> Result<Vec<Self>, InvalidDocument> {
        let compiled = RetentionRules::parse(text)?.rules;
        let mut all = Vec::<Self>::new();
        for (mut fields, rule) in yaml::<TeamRetention>(text)?.rules.into_iter().zip(compiled) {
            let pattern = std::mem::take(&mut fields.repositories);
            match all.iter_mut().find(|known| known.fields == fields) {
                Some(known) => known.patterns.push(pattern),
                None => all.push(Self { patterns: vec![pattern], fields, words: rule.in_words() }),
            }
        }
        Ok(all)
    }

    /// Names it in a link. Unlike a position, this never means another rule after a change.
    pub(crate) fn id(&self) -> String {
        let hash = Sha256::digest(format!("{} {}", list(&self.patterns), self.fields.written(false)));
        u64::from_be_bytes(std::array::from_fn(|at| hash[at])).to_string()
    }

    fn each_rule(&self) -> Vec<RuleFields> {
        self.patterns
            .iter()
            .map(|pattern| RuleFields { repositories: pattern.clone(), ..self.fields.clone() })
            .collect()
    }
}

impl RuleFields {
    /// One line in flow style.
    fn written(&self, is_json: bool) -> String {
        let fields = [
            ("repositories", quoted(&self.repositories)),
            ("tags", list(self.tags.as_deref().unwrap_or_default())),
            ("keep_newest", self.keep_newest.to_string()),
            ("count", quoted(&self.count)),
            ("keep_for", quoted(&self.keep_for)),
            ("keep_pulled", quoted(&self.keep_pulled)),
            ("keep_tags", list(&self.keep_tags)),
            ("history", quoted(&self.history)),
        ];
        let quote = if is_json { "\"" } else { "" };
        let filled = fields.iter().filter(|(_, value)| !["\"\"", "[]", "0"].contains(&value.as_str()));
        format!(
            "{{{}}}",
            Vec::from_iter(filled.map(|(name, value)| format!("{quote}{name}{quote}: {value}"))).join(", ")
        )
    }
}

/// The text of a team's document without rules.
pub(crate) fn empty_document(team: &str) -> String {
    format!("kind: retention\nname: {}\nrules:\n", quoted(team))
}

/// The text of a team's document with one rule in the place of another. A rule without patterns stands for none.
///
/// # Errors
/// The new rule is invalid, or the text is written in a way that cannot be edited.
pub(crate) fn replaced(text: &str, old: &FormRule, new: &FormRule) -> Result<String, InvalidDocument> {
    let too_unusual = || InvalidDocument("this document can only be changed with `flotilla edit`".to_owned());
    let mut wanted: TeamRetention = yaml(text)?;
    let mut text: String = text.lines().flat_map(|line| [line, "\n"]).collect();
    for rule in old.each_rule() {
        let number = wanted.rules.iter().position(|known| *known == rule).ok_or_else(too_unusual)?;
        wanted.rules.remove(number);
        text = editing::without_rule(&text, number).ok_or_else(too_unusual)?;
    }
    for rule in new.each_rule() {
        // The number of the rule would mean nothing to somebody who has filled in a form.
        let alone = format!("kind: retention\nrules: [{}]", rule.written(false));
        RetentionRules::read(&alone, true)
            .map_err(|invalid| InvalidDocument(invalid.0.replacen("rules[0].", "", 1)))?;
        if !wanted.rules.contains(&rule) {
            text = editing::with_rule(&text, &rule.written(text.contains("\"kind\""))).ok_or_else(too_unusual)?;
            wanted.rules.push(rule);
        }
    }
    if yaml::<TeamRetention>(&text).is_ok_and(|found| found == wanted) { Ok(text) } else { Err(too_unusual()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_edit_leaves_the_other_rules_as_they_are_written() {
        let others =
            "kind: retention\nname: pay\nrules:\n  # Releases\n  - repositories: pay/a\n    keep_tags: [1.10]\n";
        let text =
            format!("{others}  - {{repositories: pay, keep_for: 1d}}\n  - {{repositories: pay/**, keep_for: 1d}}\n");
        let [releases, builds] = &FormRule::all_in(&text).unwrap()[..] else { panic!("two rules") };
        assert_eq!(releases.fields.keep_tags, ["1.10"]);
        assert_eq!(builds.patterns, ["pay", "pay/**"]);
        assert_eq!(replaced(&text, builds, &FormRule::default()).unwrap(), others);
        let again = replaced(others, releases, builds).unwrap();
        assert_eq!(FormRule::all_in(&again).unwrap()[0].id(), builds.id());
    }
}
