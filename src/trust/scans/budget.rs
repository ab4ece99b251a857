//! Limits the work and the memory for reading a report, in proportion to its size.
//!
//! A parser gets its values from [`Json`](super::json::Json), and whatever it keeps passes through
//! [`cleaned`](super::tables::cleaned). Both charge the budget of the report that their thread is reading, and return nothing once
//! it is used up. So a parser needs no checks of its own.

use std::cell::Cell;

/// The steps for each byte of a report. Each level of nesting is one more pass, and usual reports need about twelve.
pub(super) const STEPS_PER_BYTE: usize = 32;

/// How many bytes may be kept for each byte of a report.
pub(crate) const KEPT_PER_BYTE: usize = 3;

/// The steps and the bytes that every report gets in addition.
const BASE: usize = 256 << 10;

thread_local! {
    /// `None` while this thread reads no report.
    static CURRENT: Cell<Option<Account>> = const { Cell::new(None) };
}

/// An amount of work and memory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Cost {
    /// One for each time that a byte is looked at.
    pub(crate) steps: usize,
    /// The size of the texts that are kept.
    pub(crate) bytes: usize,
}

impl Cost {
    /// The budget for a report of this many bytes.
    pub(crate) fn allowed_for(size: usize) -> Self {
        Self {
            steps: size.saturating_mul(STEPS_PER_BYTE).saturating_add(BASE),
            bytes: size.saturating_mul(KEPT_PER_BYTE).saturating_add(BASE),
        }
    }
}

/// What the reading of one report has cost so far.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Account {
    allowed: Cost,
    pub(super) spent: Cost,
    /// Whether a charge was refused. Then all later ones are, too.
    pub(super) is_used_up: bool,
}

/// Runs `parse` with the budget for a report of this many bytes.
pub(super) fn within(size: usize, parse: impl FnOnce()) -> Account {
    /// Ends the budget even if the parser panics, because the thread is used again.
    struct Closer;
    impl Drop for Closer {
        fn drop(&mut self) {
            CURRENT.set(None);
        }
    }
    let _closer = Closer;
    CURRENT.set(Some(Account { allowed: Cost::allowed_for(size), ..Account::default() }));
    parse();
    CURRENT.get().unwrap_or_default()
}

/// Charges one pass over a text. Returns whether the budget allows it.
pub(super) fn may_read(text: &str) -> bool {
    charge(Cost { steps: text.len(), bytes: 0 })
}

/// Charges a copy of a text, with a separator. Returns whether the budget allows it.
pub(super) fn may_keep(text: &str) -> bool {
    charge(Cost { steps: text.len(), bytes: text.len() + 1 })
}

/// Whether the rest of the report can be skipped, because it will count as unreadable.
pub(super) fn is_used_up() -> bool {
    CURRENT.get().is_some_and(|account| account.is_used_up)
}

fn charge(cost: Cost) -> bool {
    let Some(mut account) = CURRENT.get() else { return true };
    let total = Cost { steps: account.spent.steps + cost.steps, bytes: account.spent.bytes + cost.bytes };
    account.is_used_up |= total.steps > account.allowed.steps || total.bytes > account.allowed.bytes;
    if !account.is_used_up {
        account.spent = total;
    }
    CURRENT.set(Some(account));
    !account.is_used_up
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use serde::de::IgnoredAny;
    use serde_json::json;

    use super::super::json::Json;
    use super::super::{ReportSummary, read};
    use super::*;

    /// Where the values of a report begin, in JSON, in XML, and in lines with tags.
    fn values(sample: &str) -> Vec<usize> {
        let signs = match sample.chars().next() {
            Some('{') => [":\"", "[\""],
            Some('<') => [">", "=\""],
            _ => [": ", "pkg:"],
        };
        let found = signs.into_iter().flat_map(|sign| sample.match_indices(sign));
        found.map(|(start, sign)| start + sign.len()).collect()
    }

    /// The parts of a report that can be repeated: the first entry of each list, each element, or each line.
    fn entries(sample: &str) -> Vec<Range<usize>> {
        let entry = |start: usize| {
            let rest = &sample[start..];
            let length = match sample.chars().next()? {
                '{' if sample[..start].ends_with('[') => {
                    let mut values = serde_json::Deserializer::from_str(rest).into_iter::<IgnoredAny>();
                    values.next()?.ok()?;
                    values.byte_offset()
                }
                '{' => return None,
                '<' => {
                    let end = format!("</{}>", rest.strip_prefix('<')?.split([' ', '>']).next()?);
                    rest.find(&end)? + end.len()
                }
                _ if sample[..start].ends_with('\n') => rest.find('\n')? + 1,
                _ => return None,
            };
            Some(start..start + length)
        };
        sample.char_indices().skip(1).filter_map(|(start, _)| entry(start)).collect()
    }

    #[test]
    fn no_parser_reads_a_long_value_again_for_each_entry_of_a_list() {
        let padding = " ".repeat(2000);
        for seed in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/fuzz/seeds/reports")).unwrap() {
            let path = seed.unwrap().path();
            let sample = std::fs::read_to_string(&path).unwrap();
            assert_ne!(read(sample.as_bytes()).summary.format, "", "{path:?} is not recognised");
            let separator = if sample.starts_with('{') { "," } else { "" };
            for entry in entries(&sample) {
                let copies = format!("{}{separator}", &sample[entry.clone()]).repeat(STEPS_PER_BYTE + 8);
                let mut long_list = sample.clone();
                long_list.insert_str(entry.start, &copies);
                let allowed = read(long_list.as_bytes()).cost.steps + STEPS_PER_BYTE * padding.len();
                for value in values(&sample) {
                    let mut both = long_list.clone();
                    both.insert_str(if value > entry.start { value + copies.len() } else { value }, &padding);
                    let report = read(both.as_bytes());
                    assert!(
                        report.cost.steps <= allowed && !report.summary.is_too_costly,
                        "{path:?} takes {} steps with a long value at byte {value} and many entries at {entry:?}",
                        report.cost.steps
                    );
                }
            }
        }
    }

    #[test]
    fn a_wasteful_parser_is_stopped_without_a_check_of_its_own() {
        let text = json!({"long": "a".repeat(50_000), "list": vec![0; 5000]}).to_string();
        let mut rounds = 0;
        let account = within(text.len(), || {
            let [long, list] = Json::parse(&text).unwrap().fields(["long", "list"]);
            list.each(|_| {
                long.text();
                rounds += 1;
            });
        });
        assert!(account.is_used_up && rounds < 2 * STEPS_PER_BYTE, "{rounds} rounds");
        assert!(!is_used_up(), "the next report on this thread has a budget of its own");
    }

    #[test]
    fn a_report_whose_tables_would_be_far_larger_than_itself_is_unreadable() {
        let advisory = json!({"id": "a".repeat(300), "affects": vec![json!({}); 900]});
        let document = json!({"bomFormat": "CycloneDX", "vulnerabilities": [&advisory, &advisory]});
        let report = read(document.to_string().as_bytes());
        assert_eq!(report.summary, ReportSummary { is_too_costly: true, ..ReportSummary::default() });
        assert_eq!(report.tables.findings().count(), 0);
    }

    #[test]
    fn the_deepest_report_that_is_supported_fits_its_budget() {
        let mut component = json!({"name": "a", "description": "a".repeat(500_000)});
        for _ in 0..8 {
            component = json!({"name": "b", "components": [component]});
        }
        let document = json!({"bomFormat": "CycloneDX", "components": [component]});
        let statement = json!({"predicate": {"Data": document.to_string()}});
        assert_eq!(read(statement.to_string().as_bytes()).summary.packages, Some(2));
    }
}
