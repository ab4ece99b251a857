use super::*;
use crate::documents::scan_limit::DeniedSeverity::{self, Critical, High};
use crate::documents::scan_limit::ScanLimit;
use crate::trust::scanning::findings;

/// A scan on a day, with a database of that day.
fn scan(day: u64, outcome: ScanOutcome, findings: &[(&str, DeniedSeverity, &str)]) -> ScanSummary {
    let finding = |(ids, severity, fixed): &(&str, DeniedSeverity, &str)| {
        let mut ids = ids.split(' ').map(str::to_owned);
        DatedFinding {
            severity: *severity,
            id: ids.next().unwrap(),
            aliases: ids.collect(),
            package: "libssl3".into(),
            version: "1".into(),
            fixed: (*fixed).into(),
            since_ms: day,
            severe_since_ms: day,
            fixable_since_ms: day,
            unlisted: None,
        }
    };
    let scan = ScanHead::first(outcome, day, day);
    ScanSummary {
        scan,
        reason: String::new(),
        blames_image: false,
        findings: findings.iter().map(finding).collect(),
        report: None,
        dated_by: BTreeSet::new(),
    }
}

fn complete(day: u64, findings: &[(&str, DeniedSeverity, &str)]) -> ScanSummary {
    scan(day, ScanOutcome::Complete, findings)
}

fn best(scans: &[&ScanSummary]) -> ScanSummary {
    ScanSummary::clone(&ScanResult::of(scans.iter().map(|scan| Arc::new((*scan).clone())).collect()).unwrap().best)
}

#[test]
fn a_finding_counts_from_when_it_began_to_exceed_each_limit() {
    let scans =
        [complete(1, &[("A", High, "")]), complete(2, &[("A", High, "2")]), complete(3, &[("A", Critical, "2")])];
    let finding = &best(&[&scans[2], &scans[0], &scans[1]]).findings[0];
    let since = |deny, fixable| finding.exceeds_since_ms(&ScanLimit { deny, fixable, grace_ms: None }).unwrap();
    assert_eq!([since(High, false), since(High, true), since(Critical, false), since(Critical, true)], [1, 2, 3, 3]);
}

#[test]
fn a_renamed_advisory_keeps_its_date() {
    let scans = [complete(1, &[("GHSA", Critical, "")]), complete(2, &[("CVE GHSA", Critical, "")])];
    assert_eq!(best(&[&scans[0], &scans[1]]).findings[0].severe_since_ms, 1);
}

#[test]
fn an_image_that_has_passed_is_not_denied_by_an_old_scan_that_returns() {
    let first = complete(1, &[("A", Critical, "")]);
    let third = best(&[&first, &complete(2, &[]), &complete(3, &[("A", Critical, "")])]);
    assert_eq!(third.findings[0].since_ms, 3);
    assert!(third.scan.supersedes(&first.scan));
    assert_eq!(best(&[&third, &first]), third);
}

#[test]
fn a_scan_that_tells_less_or_lacks_dates_supersedes_nothing() {
    let first = complete(1, &[]);
    for outcome in [ScanOutcome::Failed, ScanOutcome::UnknownDistribution, ScanOutcome::Complete] {
        let later = scan(2, outcome, &[]);
        assert!(!later.scan.supersedes(&first.scan));
        assert_eq!(best(&[&first, &later]).scan.outcome, ScanOutcome::Complete);
    }
}

#[test]
fn an_incomplete_scan_is_not_the_first() {
    let scans = [scan(1, ScanOutcome::UnknownDistribution, &[]), complete(2, &[("A", Critical, "")])];
    assert_eq!(best(&[&scans[0], &scans[1]]).scan.first_scanned_ms, 2);
}

#[test]
fn a_scan_is_due_with_a_newer_database_or_after_a_day() {
    let scans = [complete(10, &[]).scan];
    let due = |database_ms, now_ms| is_due(&scans, database_ms, now_ms, Duration::ZERO);
    assert!(due(11, 11) && due(10, 10 + RESCAN_AFTER_MS));
    assert!(!due(10, 11) && !due(9, 10 + RESCAN_AFTER_MS));
}

#[test]
fn of_two_first_scans_that_with_the_older_database_counts() {
    let here = complete(2, &[("A", Critical, "")]);
    let there = ScanSummary { scan: ScanHead::first(ScanOutcome::Complete, 1, 3), ..complete(3, &[]) };
    let merged = best(&[&here, &there]);
    assert!(merged.findings[0].severe_since_ms > merged.scan.first_scanned_ms);
    assert!(!here.scan.supersedes(&there.scan));
}

#[test]
fn an_image_that_loses_its_complete_scan_has_a_later_flaw_and_still_gets_new_findings() {
    let mut scans = vec![Arc::new(complete(1, &[("A", High, "")]))];
    for day in [2, 3] {
        let mut next = scan(day, ScanOutcome::EndOfLife, &[("A", High, ""), ("B", Critical, "")]);
        predecessors(&scans).iter().for_each(|earlier| next.inherit(earlier));
        scans.retain(|earlier| !next.scan.supersedes(&earlier.scan));
        scans.push(Arc::new(next));
    }
    scans.push(Arc::new(scan(4, ScanOutcome::Failed, &[])));
    let result = ScanResult::of(scans.clone()).unwrap();
    assert_eq!((scans.len(), result.later_flaw(), result.checked().scanned_ms), (3, Some(("end-of-life", 2)), 3));
    let dates = Vec::from_iter(result.best.findings.iter().map(|finding| (finding.id.as_str(), finding.since_ms)));
    assert_eq!(dates, [("B", 2), ("A", 1)]);

    scans.push(Arc::new(complete(5, &[])));
    assert_eq!(ScanResult::of(scans).unwrap().later_flaw(), None);
}

#[test]
fn a_scan_by_earlier_rules_counts_but_is_repeated() {
    let stored = r#"{"outcome":"complete","database_ms":1,"scanned_ms":1,"first_scanned_ms":1,"first_database_ms":1}"#;
    let earlier = ScanSummary { scan: serde_json::from_str(stored).unwrap(), ..complete(1, &[]) };
    assert!(is_due(&[earlier.scan], 1, 2, Duration::ZERO));
    let repeated = ScanSummary { scan: ScanHead::first(ScanOutcome::UnknownDistribution, 1, 2), ..complete(2, &[]) };
    assert!(!is_due(&[earlier.scan, repeated.scan], 1, 3, Duration::ZERO));
    let result = ScanResult::of(vec![earlier.into(), repeated.into()]).unwrap();
    assert_eq!(
        (result.best.scan.outcome, result.later_flaw()),
        (ScanOutcome::Complete, Some(("unknown-distribution", 2)))
    );
}

#[test]
fn findings_without_room_are_counted_and_the_urgent_ones_are_listed() {
    let mut summary = complete(1_800_000_000_000, &[]);
    let finding = |number: u64| DatedFinding {
        severity: if number % 1000 == 999 { Critical } else { High },
        id: format!("CVE-2099-{number:06}"),
        fixed: if number.is_multiple_of(2) { "2".into() } else { String::new() },
        ..DatedFinding::default()
    };
    summary.findings = findings::fitted((0..50_000).map(finding).collect());
    summary.make_first();
    assert!(serde_json::to_vec(&summary).unwrap().len() as u64 <= SUMMARY_MAX * 2 / 3);
    assert_eq!(findings::count(&summary.findings), 50_000);
    assert_eq!(summary.findings.iter().filter(|it| it.severity == Critical && it.unlisted.is_none()).count(), 50);
}

#[test]
fn a_scan_that_tells_less_adds_findings_and_only_an_end_of_life_withdraws_them() {
    let ids = |scans: &[&ScanSummary]| Vec::from_iter(best(scans).findings.into_iter().map(|finding| finding.id));
    let first = complete(1, &[("A", Critical, "")]);
    let ended = scan(2, ScanOutcome::EndOfLife, &[("B", Critical, "")]);
    let unknown = scan(3, ScanOutcome::UnknownDistribution, &[("B", Critical, ""), ("C", Critical, "")]);
    assert_eq!(ids(&[&first, &unknown]), ["A", "B", "C"]);
    assert_eq!(ids(&[&first, &ended, &unknown]), ["B", "C"]);
    assert_eq!(ids(&[&ended, &unknown]), ["B", "C"]);
    let partial = scan(1, ScanOutcome::UnreadLayer, &[("A", Critical, "")]);
    assert_eq!(ids(&[&partial, &scan(2, ScanOutcome::Failed, &[])]), ["A"]);
}
