//! Hides what differs from one run to the next.

use anyhow::Result;
use regex_lite::Regex;

/// Regular expressions, and what replaces their matches, in the order in which they are applied.
const MASKS: &[(&str, &str)] = &[
    (r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z", "YYYY-MM-DDThh:mm:ss.sssZ"),
    (r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ", "YYYY-MM-DDThh:mm:ssZ"),
    (r"\d{4}-\d\d-\d\d \d\d:\d\d", "YYYY-MM-DD hh:mm"),
    (r"127\.0\.0\.1:\d+", "127.0.0.1:PPPPP"),
    (r"password: [\w-]{20}", "password: [password]"),
    (r"flotilla-robot-[\w-]+", "[token]"),
    (r"flotilla-edit-[0-9a-f]{16}", "flotilla-edit-[id]"),
    (r"--if-match \d+ -f", "--if-match [n] -f"),
    (r"(`flotilla [^`]* --(?:to|revision)) \d+", "$1 [n]"),
    (r"cluster [0-9a-f-]{36}", "cluster [id]"),
    (r#""request_id":"[0-9a-f-]+"#, r#""request_id":"[id]"#),
    (r"revision \d+", "revision [n]"),
    // These are cells of tables, so the spaces after them vary, too.
    (r"(?m)^ n1    [0-9a-f]{12}", " n1    [id]        "),
    (r"(?m)^ \d+ +sha256:", " [n]       sha256:"),
    (r"  \d+ +YYYY", "  [n]       YYYY"),
    (r"ssZ  \d+ +", "ssZ  [n]       "),
    (r"\d+[sm] ago *", "[age]   "),
    (r"(?m) +$", ""),
];

/// The text with placeholders for times, ports, ids, secrets and revisions.
pub(super) fn apply(text: &str) -> Result<String> {
    let mut text = text.replace(env!("CARGO_PKG_VERSION"), "[version]");
    for (pattern, placeholder) in MASKS {
        text = Regex::new(pattern)?.replace_all(&text, *placeholder).into_owned();
    }
    Ok(text)
}
