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

/// A part of a filter that sets the level of all targets that begin with a text.
struct Directive<'a> {
    /// Empty for the default level.
    target: &'a str,
    level: &'a str,
}

impl<'a> Directive<'a> {
    /// Returns `None` for a directive that only applies within a span.
    fn parse(text: &'a str) -> Option<Self> {
        if text.contains('[') {
            return None;
        }
        let (target, level) = text.split_once('=').unwrap_or(("", text));
        Some(Self { target, level })
    }

    fn covers(&self, module: &str) -> bool {
        module.starts_with(self.target)
    }
}

/// Extends a filter, so that what it says about the former path of a module applies to the current one.
pub(super) fn with_moved_modules(filter: &str) -> String {
    let written = Vec::from_iter(filter.split(',').map(str::trim));
    let directives = Vec::from_iter(written.iter().copied().filter_map(Directive::parse));
    let mut added = Vec::new();
    for (former, current) in MOVED {
        if let Some(level) = former_level(&directives, former, current) {
            added.push(format!("{current}={level}"));
        }
        // These name a module within the one that has moved, or a span.
        for rest in written.iter().filter_map(|text| text.strip_prefix(former)) {
            if rest.starts_with([':', '[']) {
                added.push(format!("{current}{rest}"));
            }
        }
    }
    // If two directives have the same target, the later one counts.
    format!("{},{filter}", added.join(","))
}

/// The level that a module had at its former path. `None` if the filter only names it by its current path.
fn former_level<'a>(directives: &[Directive<'a>], former: &str, current: &str) -> Option<&'a str> {
    let names_former = directives.iter().any(|directive| directive.covers(former) && !directive.covers(current));
    let names_current = directives
        .iter()
        .any(|directive| directive.covers(current) && !directive.covers(former) && directive.target != ACCESS);
    if names_current && !names_former {
        return None;
    }
    let covering = directives.iter().filter(|directive| directive.covers(former));
    let most_specific = covering.max_by_key(|directive| directive.target.len());
    Some(most_specific.map_or("off", |directive| directive.level))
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
    fn a_directive_for_a_span_moves_with_its_module() {
        let filter = with_moved_modules("info,flotilla::oci[request]=debug");
        assert!(filter.contains(",flotilla::registry::oci[request]=debug,"), "{filter}");
        EnvFilter::try_new(filter).unwrap();
    }
}
