//! The target of a log line is the path of its module, and users name targets in `log_level`. This keeps a filter that was written for
//! an earlier release working after a module has moved.

/// The former and the current path of each module that writes log lines and has moved since a release.
const MOVED: [(&str, &str); 21] = [
    ("flotilla::audit", "flotilla::access::audit"),
    ("flotilla::cluster", "flotilla::node::cluster"),
    ("flotilla::follow", "flotilla::second_site"),
    ("flotilla::follow::watch", "flotilla::second_site::role_check"),
    ("flotilla::hooks", "flotilla::events::hooks"),
    ("flotilla::incompatible", "flotilla::server::incompatible"),
    ("flotilla::inspection", "flotilla::trust::inspection"),
    ("flotilla::lifecycle", "flotilla::server::lifecycle"),
    ("flotilla::log", "flotilla::process::log"),
    ("flotilla::oci", "flotilla::registry::oci"),
    ("flotilla::pace", "flotilla::access::fairness::pace"),
    ("flotilla::peer_api", "flotilla::server::peer_api"),
    ("flotilla::ports", "flotilla::server::ports"),
    ("flotilla::problems", "flotilla::process::problems"),
    ("flotilla::remote", "flotilla::cache::client"),
    ("flotilla::remote::client", "flotilla::cache::client::sending"),
    ("flotilla::secret", "flotilla::peers::secret"),
    ("flotilla::supervisor", "flotilla::peers::supervisor"),
    ("flotilla::upkeep", "flotilla::registry::maintenance"),
    ("flotilla::uploads", "flotilla::registry::uploads"),
    ("flotilla::upstream", "flotilla::cache"),
];

/// This target had log lines of its own before other modules moved into it. It does not cover those, so that a filter that silences
/// logins does not also silence the errors of the audit log.
const ACCESS: &str = "flotilla::access";

/// A part of a filter, which sets the level of all targets that begin with a text.
struct Directive<'a> {
    /// Empty if it applies to all targets.
    target: &'a str,
    /// The span or the fields that a line must have, in square brackets. Empty for all lines.
    condition: &'a str,
    level: &'a str,
}

impl<'a> Directive<'a> {
    fn parse(text: &'a str) -> Self {
        let (selector, level) = text.trim().rsplit_once('=').unwrap_or(("", text.trim()));
        let (target, condition) = selector.split_at(selector.find('[').unwrap_or(selector.len()));
        Self { target, condition, level }
    }

    fn covers(&self, module: &str) -> bool {
        module.starts_with(self.target)
    }

    /// The text of this directive with another target.
    fn for_target(&self, target: &str) -> String {
        format!("{target}{}={}", self.condition, self.level)
    }
}

/// Extends a filter, so that what it says about the former path of a module applies to the current one.
pub(super) fn with_moved_modules(filter: &str) -> String {
    let mut directives = Vec::from_iter(filter.split(',').map(Directive::parse));
    directives.sort_by_key(|directive| directive.target.len());

    // If two directives have the same target and condition, the later one counts.
    let mut extended = Vec::new();
    for (former, current) in MOVED {
        if !only_names_current(&directives, former, current) {
            extended.extend(for_whole_module(&directives, former, current));
        }
        for directive in &directives {
            if let Some(within) = directive.target.strip_prefix(former)
                && within.starts_with("::")
            {
                extended.push(directive.for_target(&format!("{current}{within}")));
            }
        }
    }
    extended.push(filter.to_owned());
    extended.join(",")
}

/// Whether a filter names a module by its current path, and not by its former one.
fn only_names_current(directives: &[Directive<'_>], former: &str, current: &str) -> bool {
    let names_former = directives.iter().any(|directive| directive.covers(former) && !directive.covers(current));
    let names_current = directives
        .iter()
        .any(|directive| directive.covers(current) && !directive.covers(former) && directive.target != ACCESS);
    names_current && !names_former
}

/// The directives that were in effect for a module at its former path, for its current one. `directives` begin with the shortest target.
fn for_whole_module(directives: &[Directive<'_>], former: &str, current: &str) -> Vec<String> {
    let covering = Vec::from_iter(directives.iter().filter(|directive| directive.covers(former)));
    // A directive without a condition overrides all that have a shorter target.
    let most_specific = covering.iter().rfind(|directive| directive.condition.is_empty());
    let length_min = most_specific.map_or(0, |directive| directive.target.len());

    let mut moved = vec![format!("{current}=off")];
    for directive in covering {
        if directive.target.len() >= length_min {
            moved.push(directive.for_target(current));
        }
    }
    moved
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use tracing::Level;
    use tracing_subscriber::EnvFilter;
    use tracing_subscriber::filter::Targets;

    use super::*;

    /// The modules that wrote log lines in 0.15.0.
    const RELEASED: &str = include_str!("../../tests/surface/log-targets.txt");

    fn current_path(former: &str) -> String {
        let moves = MOVED.iter().filter(|(moved, _)| former.starts_with(moved));
        match moves.max_by_key(|(moved, _)| moved.len()) {
            Some((moved, current)) => former.replacen(moved, current, 1),
            None => former.to_owned(),
        }
    }

    fn levels(filter: &str, target: &str) -> [bool; 3] {
        let targets: Targets = filter.parse().unwrap();
        [Level::ERROR, Level::INFO, Level::DEBUG].map(|level| targets.would_enable(target, &level))
    }

    #[test]
    fn every_released_target_leads_to_a_module_that_logs() {
        for former in RELEASED.lines() {
            let path = current_path(former).replace("::", "/").replacen("flotilla", "src", 1);
            let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
            let files = [path.with_extension("rs"), path.join("mod.rs")];
            let code = files.iter().find_map(|file| std::fs::read_to_string(file).ok());
            assert!(code.is_some_and(|code| code.contains("tracing::")), "add {former} to MOVED");
        }
    }

    #[test]
    fn a_filter_with_former_paths_selects_the_same_lines_as_before() {
        let mut filters = vec!["info".to_owned(), "warn,flotilla=debug,flotilla::up=off".to_owned()];
        for former in RELEASED.lines() {
            let folder = Vec::from_iter(former.split("::").take(2)).join("::");
            filters.push(format!("{folder}=debug"));
            filters.push(format!("info,{folder}=off"));
            filters.push(format!("info,{former}=debug,{folder}=error"));
        }
        for filter in filters {
            let extended = with_moved_modules(&filter);
            for former in RELEASED.lines() {
                assert_eq!(levels(&extended, &current_path(former)), levels(&filter, former), "{former} with {filter}");
            }
        }
    }

    #[test]
    fn current_paths_work_alone_and_beside_former_ones() {
        let filter = with_moved_modules("info,flotilla::registry=debug,flotilla::upkeep=error,flotilla::cache=off");
        assert_eq!(levels(&filter, "flotilla::registry::oci::blobs"), [true, true, true]);
        assert_eq!(levels(&filter, "flotilla::registry::maintenance::repair"), [true, false, false]);
        assert_eq!(levels(&filter, "flotilla::cache::client::sending"), [false, false, false]);
        let filter = with_moved_modules("info,flotilla::access=off,flotilla::access::audit=debug");
        assert_eq!(levels(&filter, "flotilla::access::audit"), [true, true, true]);
    }

    #[test]
    fn conditions_on_fields_and_spans_still_apply() {
        let logged = |filter: &str| {
            let file = tempfile::NamedTempFile::new().unwrap();
            let filter = EnvFilter::try_new(with_moved_modules(filter)).unwrap();
            let log = tracing_subscriber::fmt().with_env_filter(filter).with_writer(file.reopen().unwrap()).finish();
            tracing::subscriber::with_default(log, || {
                let _span = tracing::info_span!(target: "flotilla::registry::oci", "request").entered();
                tracing::info!(target: "flotilla::registry::oci::blobs", digest = 1, "with");
                tracing::info!(target: "flotilla::registry::oci::blobs", "bare");
            });
            let text = std::fs::read_to_string(file.path()).unwrap();
            ["with", "bare"].map(|message| text.contains(message))
        };
        assert_eq!(logged("warn,[{digest}]=info"), [true, false]);
        assert_eq!(logged("info,flotilla[{digest}]=off"), [false, true]);
        assert_eq!(logged("[{digest}]=info,flotilla::oci=warn"), [false, false]);
        assert_eq!(logged("warn,flotilla::oci::blobs[{digest}]=info"), [true, false]);
        assert_eq!(logged("warn,flotilla::oci[request]=info"), [true, true]);
    }
}
