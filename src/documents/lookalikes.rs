//! Recognizes text that only looks like a document, such as a template, an encrypted file or an unresolved merge. The parser
//! would name a symptom, or accept it. No message repeats the text, which may contain a secret.

use flotilla_raft::DocumentKind;
use serde_json::Value;

use super::{InvalidDocument, is_content, yaml};

/// The most warnings about one document.
const WARNINGS_MAX: usize = 5;

/// The fields with prose or a hash, in which any character may be meant.
const FREE_TEXT: [&str; 4] = ["reason", "approve", "deny", "password"];

const OPENING_QUOTES: [char; 5] = ['“', '”', '„', '‘', '’'];

/// A robot's token has more characters than this after its prefix, and the name of a robot hardly ever does.
const TOKEN_CHARS: usize = 40;

const PLACEHOLDER: &str =
    "has a placeholder that was not filled in: write the value, or render the template first, as with envsubst";
const QUOTES: &str = "has typographic quotes, which count as part of the value: use straight ones (\")";

/// Gives the refusal of a document its likely cause. The document begins at this line of its file.
pub(super) fn explained(first_line: usize, text: &str, refusal: InvalidDocument) -> InvalidDocument {
    let lines = || (first_line..).zip(text.lines()).filter(|(_, line)| is_content(line));
    let kind = text.lines().find_map(|line| line.strip_prefix("kind:"));
    for (number, line) in lines() {
        if let Some(cause) = other_format(line).or_else(|| other_program(line, kind)) {
            return InvalidDocument(format!("line {number} {cause}"));
        }
    }
    if is_link(text) {
        let cause =
            "is only a path, as when Git checks out a symbolic link as a file: set core.symlinks, or copy the file";
        return InvalidDocument(format!("line {first_line} {cause}"));
    }
    // These need not be the cause, so the refusal stays.
    for (number, line) in lines() {
        if let Some(cause) = suspicion(line) {
            return InvalidDocument(format!("line {number} {cause}. The error is: {refusal}"));
        }
    }
    refusal
}

/// The values of a valid document that are used as they are written, which is hardly meant.
pub(super) fn warnings(text: &str) -> Vec<String> {
    let mut warnings = Vec::new();
    if text.lines().any(has_placeholder) || text.contains(OPENING_QUOTES) {
        visit("", &yaml::<Value>(text).unwrap_or_default(), &mut warnings);
    }
    warnings
}

fn visit(place: &str, value: &Value, warnings: &mut Vec<String>) {
    if warnings.len() >= WARNINGS_MAX {
        return;
    }
    match value {
        Value::Object(fields) => {
            for (field, value) in fields.iter().filter(|(field, _)| !FREE_TEXT.contains(&field.as_str())) {
                visit(format!("{place}.{field}").trim_start_matches('.'), value, warnings);
            }
        }
        Value::Array(entries) => {
            for (number, entry) in entries.iter().enumerate() {
                visit(&format!("{place}[{number}]"), entry, warnings);
            }
        }
        Value::String(text) if has_placeholder(text) => warnings.push(format!("{place}: {PLACEHOLDER}")),
        Value::String(text) if text.starts_with(OPENING_QUOTES) => warnings.push(format!("{place}: {QUOTES}")),
        _ => {}
    }
}

/// What a line shows if the text is not plain YAML at all.
fn other_format(line: &str) -> Option<&'static str> {
    let begins = |marks: &[&str]| marks.iter().any(|mark| line.starts_with(mark));
    if begins(&["<<<<<<<", "=======", ">>>>>>>"]) {
        Some(
            "is the marker of a Git merge conflict: resolve the conflict, and remove the lines with <<<<<<<, ======= and >>>>>>>",
        )
    } else if line.contains("ENC[AES256_GCM,") {
        Some("is encrypted with SOPS: decrypt the file first, with `sops --decrypt`")
    } else if begins(&["$ANSIBLE_VAULT;"]) {
        Some("is encrypted with Ansible Vault: decrypt the file first, with `ansible-vault decrypt`")
    } else if begins(&["version https://git-lfs."]) {
        Some("is a Git LFS pointer, not the file itself: run `git lfs pull` first")
    } else if begins(&["diff --git ", "@@ -"]) {
        Some("is part of a diff: apply the whole new document instead, because it replaces the active one")
    } else if begins(&["<!DOCTYPE", "<!doctype", "<html", "<HTML", "<?xml", "404: Not Found"]) {
        Some("is a web page or an error from a server: download the raw file, and check its URL and your login there")
    } else {
        None
    }
}

/// What a line shows if the text is YAML for another program. `kind` is what follows `kind:` at the top.
fn other_program(line: &str, kind: Option<&str>) -> Option<&'static str> {
    if line.starts_with("documents:") && kind.is_none() {
        return Some(
            "belongs to the values of the Helm chart: use `helm upgrade`, or write the documents at the top level, with \
             a line --- between them",
        );
    }
    // The parser has better advice for one of our kinds in the form of Kubernetes.
    let is_ours = |kind: &str| DocumentKind::from_text(&kind.trim().to_lowercase()) != DocumentKind::Unknown;
    if line.starts_with("apiVersion:") && !kind.is_some_and(is_ours) {
        return Some(
            "belongs to a file for Kubernetes, Kustomize or Helm: keep such files apart from the documents, which have \
             no `apiVersion`, and a `kind` in lower case",
        );
    }
    None
}

fn is_link(text: &str) -> bool {
    let text = text.trim();
    !text.contains([' ', '\n', ':']) && [".yaml", ".yml", ".json"].iter().any(|extension| text.ends_with(extension))
}

/// What is probably wrong with a line.
fn suspicion(line: &str) -> Option<&'static str> {
    let line = line.split(" #").next().unwrap_or_default();
    let is_quoted = |(at, _): (usize, &str)| line[..at].trim_end().ends_with([':', '[', ',', '-', '{']);
    if has_placeholder(line) {
        Some(PLACEHOLDER)
    } else if line.match_indices(OPENING_QUOTES).any(is_quoted) {
        Some(QUOTES)
    } else if line.trim_start().starts_with(['–', '—', '•']) {
        Some("begins with a typographic dash or a bullet: use a hyphen (-)")
    } else if has_token(line) {
        Some(
            "has a robot's token, but a document only has its hash: use the standard output of `flotilla robot add NAME \
             --print`. Do not use a token that has been in Git",
        )
    } else {
        None
    }
}

fn has_token(line: &str) -> bool {
    let Some((before, token)) = line.split_once("flotilla-robot-") else { return false };
    token.len() > TOKEN_CHARS && (before.contains("sha256") || before.contains("token"))
}

/// Whether a text has `{{ … }}`, `{% … %}`, `${…}`, `$(…)` or `$NAME`.
fn has_placeholder(text: &str) -> bool {
    // Patterns have nested braces, too, but with commas.
    let is_closed = |rest: &str| rest.split_once("}}").is_some_and(|(inside, _)| !inside.contains(','));
    ["${", "$(", "{% ", "{%-"].iter().any(|mark| text.contains(mark))
        || text.split("{{").skip(1).any(is_closed)
        || text.match_indices('$').any(|(at, _)| is_variable(&text[..at], &text[at + 1..]))
}

/// Whether the `$` between these texts begins the name of a variable. In the hash of a password, it follows a letter or a digit.
fn is_variable(before: &str, after: &str) -> bool {
    let name = after.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_').next().unwrap_or_default();
    !before.ends_with(char::is_alphanumeric)
        && name.starts_with(char::is_uppercase)
        && !name.contains(char::is_lowercase)
}

#[cfg(test)]
mod tests {
    use crate::documents::parse_all;

    #[test]
    fn a_refusal_says_what_the_text_is_instead() {
        let access = |rule: &str| format!("kind: access\nrules:\n{rule}");
        let token = format!("flotilla-robot-{}", "a".repeat(48));
        for (text, said) in [
            ("kind: settings\n---\n<<<<<<< HEAD\nkind: access".to_owned(), "line 3 is the marker of a Git merge"),
            ("kind: ENC[AES256_GCM,data:a,type:str]".into(), "line 1 is encrypted with SOPS"),
            ("version https://git-lfs.github.com/spec/v1\nsize 3".into(), "line 1 is a Git LFS pointer"),
            ("--- a\n+++ b\n@@ -1 +1 @@\n+kind: settings".into(), "line 3 is part of a diff"),
            ("<!DOCTYPE html>\n<p>Sign in</p>".into(), "line 1 is a web page"),
            ("../shared/access.yaml".into(), "line 1 is only a path"),
            ("replicas: 3\ndocuments:\n- kind: settings".into(), "line 2 belongs to the values of the Helm chart"),
            ("apiVersion: v1\nkind: ConfigMap".into(), "line 1 belongs to a file for Kubernetes"),
            ("kind: robot\nname: {{ .Values.name }}\ntokens: []".into(), "line 2 has a placeholder"),
            (access("- {who: [anonymous], may: pull, repositories: ['$TEAM/**']}"), "line 3 has a placeholder"),
            (access("- {who: [“robot:ci”], may: admin}"), "line 3 has typographic quotes"),
            (access("– who: [anonymous]\n  may: admin"), "line 3 begins with a typographic dash"),
            (format!("kind: robot\nname: ci\ntokens: [{{sha256: {token}}}]"), "line 3 has a robot's token"),
            ("# ${A}\nkind: settings\nrule: a # “{{ b }}”".into(), "unknown field `rule`"),
        ] {
            let refusal = parse_all(&text).expect_err(&text).to_string();
            assert!(refusal.starts_with(said) && !refusal.contains(&token), "{text}: {refusal}");
        }
    }

    #[test]
    fn a_valid_value_with_a_placeholder_or_typographic_quotes_gets_a_warning() {
        let warnings = |audience: &str| {
            let text = format!("kind: issuer\nname: a\nurl: https://sso.example\naudience: '{audience}'");
            parse_all(&text).unwrap().remove(0).warnings
        };
        for audience in ["${CLIENT}", "$CLIENT_ID", "$(client)", "{{client}}", "“client”"] {
            assert!(warnings(audience).concat().starts_with("audience: has "), "{audience}");
        }
        for audience in ["{{a,b},{c}}", "$2y$05$ABC", "a$", "it’s"] {
            assert!(warnings(audience).is_empty(), "{audience}");
        }
    }
}
