//! Records as CSV, for spreadsheets. Each is one line, and no cell is a formula.

use super::operation::{AuditOperation, AuditVerb};
use super::record::AuditRecord;
use crate::values::escape;

/// The first line.
pub(crate) const CSV_HEADER: &str = "time,who,what,names,digest,status,allowed_by,authenticated_by,address,user_agent,method,path,revision,node,request_id,effects";

impl AuditRecord<'_> {
    /// The record as a line under [`CSV_HEADER`], without the line end.
    pub(crate) fn to_csv(&self) -> String {
        let operations = self.operations();
        let mut names: Vec<&str> = Vec::new();
        for operation in operations.iter() {
            names.extend(operation.source.as_deref());
            // The change of the account's document has its name already.
            if !operation.name.is_empty() && !operation.verb.is_detail() {
                names.push(&operation.name);
            }
        }
        for effect in self.effects.iter().filter(|effect| effect.verb != AuditVerb::AddManifest) {
            if !names.contains(&effect.name.as_str()) {
                names.push(&effect.name);
            }
        }
        let effects = Vec::from_iter(self.effects.iter().map(effect_text));
        let cells: [&str; 16] = [
            &self.time,
            &self.who,
            &self.sentence.clone().unwrap_or_else(|| self.to_sentence()),
            &names.join(" "),
            self.digest.as_deref().unwrap_or_default(),
            &self.status.to_string(),
            &self.permission().unwrap_or_default(),
            self.authenticated_by.as_deref().unwrap_or_default(),
            &self.address,
            self.user_agent.as_deref().unwrap_or_default(),
            &self.method,
            &self.path,
            &self.revision.map(|revision| revision.to_string()).unwrap_or_default(),
            &self.node,
            &self.request_id,
            &effects.join(" | "),
        ];
        cells.map(cell).join(",")
    }
}

/// An effect as `REVISION VERB NAME`, followed by the manifests of a tag before and after, or by a right.
fn effect_text(effect: &AuditOperation) -> String {
    let verb = serde_json::json!(effect.verb);
    let start =
        format!("{} {} {}", effect.revision.unwrap_or_default(), verb.as_str().unwrap_or_default(), effect.name);
    match (&effect.right, effect.previous.as_deref(), effect.digest.as_deref()) {
        (Some(right), ..) => format!("{start} {}", right.to_string().replace('|', "¦")),
        (None, None, None) => start,
        (None, before, after) => format!("{start} {} {}", before.unwrap_or("none"), after.unwrap_or("none")),
    }
}

/// A line that only has a text in the column `what`. It says what an export lacks, because the file travels without the
/// warnings of the command.
pub(crate) fn csv_remark(text: &str) -> String {
    let cells = CSV_HEADER.split(',').map(|column| if column == "what" { cell(text) } else { String::new() });
    Vec::from_iter(cells).join(",")
}

fn cell(text: &str) -> String {
    // In many languages, a spreadsheet splits lines at semicolons, and then ignores our quotes.
    let parts = Vec::from_iter(escape::line(text).split(';').map(defused));
    let text = parts.join(";");
    if text.contains([',', ';', '"']) { format!("\"{}\"", text.replace('"', "\"\"")) } else { text }
}

/// Puts an apostrophe before a text unless it is known to be harmless. Formulas can begin with many characters, such as the
/// full-width forms of `=`, `+`, `-` and `@`.
fn defused(text: &str) -> String {
    match text.trim_start_matches(' ').chars().next() {
        Some(first) if !first.is_alphanumeric() && !matches!(first, '/' | ':') => format!("'{text}"),
        _ => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::request;
    use super::*;

    #[test]
    fn no_cell_is_a_formula() {
        for formula in ["=1+1", "+1", "-1", "@SUM(A1)", "  =1", "＝1", "＋1", "－1", "＠A", "\u{3000}=1", "\u{feff}=1"]
        {
            assert_eq!(cell(formula), format!("'{formula}"));
        }
        assert_eq!(cell("\t=1\r\n"), r"'\t=1\r\n");
        assert_eq!(cell("a;=1"), r#""a;'=1""#);
        assert_eq!(cell(r#"a","=1"#), r#""a"",""=1""#);
        for harmless in ["", "::1", "/v2/", "Élise", "a=b"] {
            assert_eq!(cell(harmless), harmless);
        }
    }

    #[test]
    fn a_line_has_the_columns_of_the_header() {
        let record = AuditRecord { user_agent: Some("=cmd".into()), ..request("PUT /v2/team/app/manifests/v1", 201) };
        let line = record.to_csv();
        let cells = Vec::from_iter(CSV_HEADER.split(',').zip(line.split(',')));
        assert!(
            cells.contains(&("what", "user:alice pushed team/app:v1.")) && cells.contains(&("user_agent", "'=cmd"))
        );
        for line in [line.clone(), csv_remark("n2 did not answer")] {
            assert_eq!(line.split(',').count(), CSV_HEADER.split(',').count());
        }
    }
}
