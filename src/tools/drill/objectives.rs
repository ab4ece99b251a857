//! The objectives of a drill, such as `--objective push-gap=5s`. Each is an upper limit.

use std::str::FromStr;
use std::time::Duration;

use flotilla_raft::named_enum;

use super::failover::Mode;
use super::report::{ObjectiveResult, Unit, millis};

/// The default of `failing-for`.
const FAILING_FOR: Duration = Duration::from_secs(5);

named_enum! {
    /// A measurement that can have an objective.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(crate) enum Figure {
        PushGap = "push-gap",
        PullGap = "pull-gap",
        Lost = "lost",
        Stale = "stale",
        PushP99 = "push-p99",
        PullP99 = "pull-p99",
        FailedPulls = "failed-pulls",
        FailedRequests = "failed-requests",
        FailingFor = "failing-for",
    }
}

/// An upper limit for a measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Objective {
    figure: Figure,
    limit: Limit,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Limit {
    Time(Duration),
    Count(u64),
}

/// The measurements of a drill.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Measured {
    pub(crate) push_gap_ms: f64,
    pub(crate) pull_gap_ms: f64,
    pub(crate) lost: u64,
    pub(crate) stale: u64,
    /// `None` if no push succeeded. This does not meet any objective.
    pub(crate) push_p99: Option<Duration>,
    pub(crate) pull_p99: Option<Duration>,
    pub(crate) failed_pulls: u64,
    /// `None` without `--through-url`.
    pub(crate) failed_requests: Option<u64>,
    pub(crate) failing_for_ms: Option<f64>,
}

impl Figure {
    fn is_time(self) -> bool {
        matches!(self, Self::PushGap | Self::PullGap | Self::PushP99 | Self::PullP99 | Self::FailingFor)
    }
}

/// Adds the default objectives that are not changed: no acknowledged push is lost, and no read is stale. Through
/// the URL, requests also must not fail for long.
pub(crate) fn with_defaults(mut objectives: Vec<Objective>, mode: Mode) -> Vec<Objective> {
    let failing = (mode == Mode::ThroughUrl).then_some((Figure::FailingFor, Limit::Time(FAILING_FOR)));
    for (figure, limit) in
        failing.into_iter().chain([(Figure::Lost, Limit::Count(0)), (Figure::Stale, Limit::Count(0))])
    {
        if objectives.iter().all(|objective| objective.figure != figure) {
            objectives.push(Objective { figure, limit });
        }
    }
    objectives
}

/// The first objective that needs `--through-url`.
pub(crate) fn about_requests(objectives: &[Objective]) -> Option<&'static str> {
    let mut figures = objectives.iter().map(|objective| objective.figure);
    figures.find(|figure| matches!(figure, Figure::FailedRequests | Figure::FailingFor)).map(Figure::name)
}

/// The first name that is used more than once.
pub(crate) fn repeated(objectives: &[Objective]) -> Option<&'static str> {
    let is_repeated = |figure: &Figure| objectives.iter().filter(|objective| objective.figure == *figure).count() > 1;
    Figure::ALL.into_iter().find(is_repeated).map(Figure::name)
}

impl FromStr for Objective {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, value) =
            text.split_once('=').ok_or_else(|| format!("must have the form NAME=VALUE; {}", known()))?;
        let figure = Figure::ALL.into_iter().find(|known| known.name() == name);
        let figure = figure.ok_or_else(|| format!("unknown objective; {}", known()))?;
        let limit = if figure.is_time() {
            let time = crate::terminal::input::duration(value);
            Limit::Time(time.map_err(|error| format!("{value:?} is not a duration: {error}; {}", known()))?)
        } else {
            // `parse` would also accept a sign.
            let has_only_digits = value.bytes().all(|digit| digit.is_ascii_digit());
            let count = if has_only_digits { value.parse().ok() } else { None };
            Limit::Count(count.ok_or_else(|| format!("{value:?} is not a whole number; {}", known()))?)
        };
        Ok(Self { figure, limit })
    }
}

impl Objective {
    /// Checks whether the measurement is within the limit.
    pub(crate) fn judge(self, measured: &Measured) -> ObjectiveResult {
        let time = |duration: Option<Duration>| duration.map(millis);
        let value = match self.figure {
            Figure::PushGap => Some(measured.push_gap_ms),
            Figure::PullGap => Some(measured.pull_gap_ms),
            Figure::PushP99 => time(measured.push_p99),
            Figure::PullP99 => time(measured.pull_p99),
            Figure::Lost => Some(measured.lost as f64),
            Figure::Stale => Some(measured.stale as f64),
            Figure::FailedPulls => Some(measured.failed_pulls as f64),
            Figure::FailedRequests => measured.failed_requests.map(|failed| failed as f64),
            Figure::FailingFor => measured.failing_for_ms,
        };
        let (limit, unit) = match self.limit {
            Limit::Time(time) => (millis(time), Unit::Ms),
            Limit::Count(count) => (count as f64, Unit::Count),
        };
        let met = value.is_some_and(|value| value <= limit);
        ObjectiveResult { name: self.figure.name().to_owned(), unit, limit, value, met }
    }
}

fn known() -> String {
    let of = |is_time| {
        let names = Figure::ALL.into_iter().filter(|figure| figure.is_time() == is_time).map(Figure::name);
        names.collect::<Vec<_>>().join(", ")
    };
    format!("these take a duration: {}; these take a number: {}", of(true), of(false))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn judged(objective: &str, measured: &Measured) -> bool {
        objective.parse::<Objective>().expect(objective).judge(measured).met
    }

    #[test]
    fn a_limit_is_the_most_that_may_be() {
        let measured = Measured {
            push_gap_ms: 2_000.0,
            lost: 1,
            push_p99: Some(Duration::from_millis(80)),
            failed_pulls: 3,
            failed_requests: Some(7),
            failing_for_ms: Some(4_000.0),
            ..Measured::default()
        };
        assert!(judged("push-gap=2s", &measured) && !judged("push-gap=1999ms", &measured));
        assert!(judged("lost=1", &measured) && !judged("lost=0", &measured));
        assert!(judged("push-p99=80ms", &measured) && !judged("push-p99=79ms", &measured));
        assert!(judged("failed-pulls=3", &measured) && !judged("failed-pulls=2", &measured));
        assert!(judged("failed-requests=7", &measured) && !judged("failed-requests=6", &measured));
        assert!(judged("failing-for=4s", &measured) && !judged("failing-for=3999ms", &measured));
        assert!(judged("stale=0", &measured) && judged("pull-gap=0s", &measured));
        assert!(!judged("pull-p99=1h", &measured), "nothing was pulled");
    }

    #[test]
    fn what_is_not_understood_is_refused_with_the_names() {
        for odd in [
            "lost",
            "lost=",
            "lost=-1",
            "lost=+1",
            "lost=0.5",
            "lost=5s",
            "push-gap=5",
            "push-gap=",
            "pushgap=5s",
            "=5s",
            "Lost=0",
        ] {
            let refusal = odd.parse::<Objective>().expect_err(odd);
            assert!(
                refusal.contains("push-gap, pull-gap") && refusal.contains("lost, stale, failed-pulls"),
                "{refusal}"
            );
        }
    }

    #[test]
    fn a_name_comes_once() {
        let all = |texts: &[&str]| texts.iter().map(|text| text.parse().expect("valid")).collect::<Vec<Objective>>();
        assert_eq!(repeated(&all(&["lost=0", "push-gap=1s"])), None);
        assert_eq!(repeated(&all(&["lost=0", "push-gap=1s", "lost=1"])), Some("lost"));
        let with_gap = with_defaults(all(&["push-gap=5s", "lost=1"]), Mode::Members);
        let names: Vec<_> = with_gap.iter().map(|objective| objective.figure).collect();
        assert_eq!((names, repeated(&with_gap)), (vec![Figure::PushGap, Figure::Lost, Figure::Stale], None));
    }
}
