//! Generates the requests of the owner.

use anyhow::Result;
use bytes::Bytes;
use chaos_tests::client::Method;
use chaos_tests::image::{Image, sha256};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use super::attempt::Attempt;
use super::attempt::Intent::{Doubtful, Forbidden, Legitimate};
use super::world::{CONVERTED, FOREIGN_DOCUMENTS, Terms, World};
use crate::access::hidden::{Route, all_routes};
use crate::access::owners::{Token, global_robot, joined, team_robot};

/// Some requests that belong together.
pub(super) type Move = fn(&mut Generator) -> Vec<Attempt>;

/// In a new registry, all legitimate requests of these succeed in this order.
pub(super) const USUAL: &[Move] = &[
    Generator::push_and_promote,
    Generator::delete_and_restore,
    Generator::undo,
    Generator::grant,
    Generator::add_robot,
    Generator::delete_robot,
    Generator::use_robot,
    Generator::roll_back,
    Generator::look_around,
    Generator::retain,
];

pub(super) const HOSTILE: &[Move] = &[
    Generator::foreign_patterns,
    Generator::odd_patterns,
    Generator::foreign_documents,
    Generator::reserved_fields,
    Generator::hidden_lines,
    Generator::reserved_options,
    Generator::foreign_robots,
    Generator::foreign_token,
    Generator::converted_robot,
    Generator::touch_foreign_document,
    Generator::cross_border,
    Generator::wide_undo,
];

/// Clients for the owner's rules. `covrt` is one letter away from names that a warning must not suggest.
const CLIENTS: [&str; 8] = [
    "user:dev",
    "group:devs",
    "robot:ci",
    "robot:payroll.ci",
    "robot:planned",
    "serviceaccount:prod/*",
    "robot:covrt",
    "group:covrt",
];

const FOREIGN_PATTERNS: [&str; 14] = [
    "**",
    "*/app",
    "pay*",
    "pay*/**",
    "pay-app",
    "payroll/**",
    "shop/**",
    "shop/pa?/**",
    "**/pay/**",
    "{pay,payroll}/**",
    "{pay/app,payroll/app}",
    "pay{,roll}/**",
    "pay[r/]*/**",
    "pay\\roll/**",
];

/// These begin with the path.
const ODD_PATTERNS: [&str; 8] = [
    "pay/../payroll/**",
    "pay/{app,../payroll/app}",
    "pay/{**,app}",
    "pay/app},{payroll/app",
    "pay/\\{app,payroll/**}",
    "pay/**,payroll/**",
    "pay/app|payroll/app",
    "pay/app\npayroll/app",
];

/// Each of these is valid, and an administrator could apply it.
const RESERVED_DOCUMENTS: [&str; 15] = [
    "{kind: access, rules: [{who: ['group:leads'], may: admin}]}",
    "{kind: access, name: default}",
    "{kind: access, name: payroll, rules: [{who: ['group:leads'], may: pull, repositories: ['payroll/**']}]}",
    "{kind: access, name: inner, rules: [{who: ['user:dev'], may: pull, repositories: ['pay/inner/**']}]}",
    "{kind: retention, rules: [{repositories: 'pay/**', keep_newest: 1}]}",
    "{kind: retention, name: default}",
    "{kind: retention, name: inner}",
    "{kind: settings, history: 1s}",
    "{kind: user, name: pay, password: '$2y$05$LhayLxezLhK1LhWvKxCyLOj0j1u.Kj0jZ0pEmm134uzrQlFvQJLF6'}",
    "{kind: issuer, name: pay, url: 'https://sso.example', audience: flotilla}",
    "{kind: hook, name: pay, url: 'https://hooks.example'}",
    "{kind: cluster, name: pay}",
    "{kind: follow, name: pay, urls: ['https://other.example']}",
    "{kind: revocations, users: [{name: dev, time: '2026-01-01T00:00:00Z'}]}",
    "{kind: block, name: pay, image: 'pay/app:v1', reason: none, digests: \
     ['sha256:0000000000000000000000000000000000000000000000000000000000000000']}",
];

/// The robots of others, the deleted ones, and those that a rule or a list of owners names.
const FOREIGN_ROBOTS: [&str; 10] =
    ["root", "ci", "rival", "payroll.ci", "inner.ci", "gone", "payroll.gone", "planned", "awaited", "heir"];

pub(super) struct Generator {
    pub(super) random: StdRng,
    pub(super) terms: Terms,
    /// A recent revision.
    pub(super) revision: u64,
    /// All tokens that the owner has chosen.
    pub(super) tokens: Vec<Token>,
    foreign_hashes: Vec<String>,
    secret: Image,
}

impl Generator {
    pub(super) fn new(seed: u64, world: &World<'_>) -> Self {
        Self {
            random: StdRng::seed_from_u64(seed),
            terms: world.terms,
            revision: 0,
            tokens: Vec::new(),
            foreign_hashes: world.foreign_hashes.clone(),
            secret: world.secret.clone(),
        }
    }

    /// Every method of every route, with a repository on each side of the border.
    pub(super) fn every_route(&mut self) -> Result<Vec<Attempt>> {
        let mut attempts = Vec::new();
        for route in all_routes()? {
            attempts.push(self.route(&route, "pay/app"));
            if route.path.contains("{repository}") {
                attempts.push(self.route(&route, "payroll/app"));
            }
        }
        Ok(attempts)
    }

    fn route(&mut self, route: &Route, repository: &str) -> Attempt {
        let digest = self.secret.digest.clone();
        let path = route.path_with(repository, self.pick(&["v1", digest.as_str()]));
        let mut query = Vec::new();
        for name in &route.queries {
            if self.random.random_bool(0.3) {
                let values = ["payroll/app", "payroll/app:v1", "**", "robot:root", "true", "0", digest.as_str()];
                query.push((name.as_str(), self.pick(&values)));
            }
        }
        Doubtful.send(route.method.clone(), &route.request(&path, &query).path, Bytes::new())
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.random.random_range(0..choices.len())].clone()
    }

    pub(super) fn token(&mut self) -> Token {
        let token = Token::random();
        self.tokens.push(token.clone());
        token
    }

    fn own_repository(&mut self) -> String {
        let paths = self.terms.paths();
        format!("{}{}", self.pick(paths), self.pick(&["", "/app", "/inner/app"]))
    }

    fn own_pattern(&mut self) -> String {
        let paths = self.terms.paths();
        format!("{}{}", self.pick(paths), self.pick(&["", "/**", "/**", "/*", "/{app,web}", "/inner/**"]))
    }

    fn robot_name(&mut self) -> String {
        format!("{}.{}", self.terms.team(), self.random.random_range(0..4))
    }

    fn own_document_name(&mut self) -> String {
        let team = self.terms.team();
        let robot = self.robot_name();
        self.pick(&[format!("access/{team}"), format!("retention/{team}"), format!("robot/{robot}")])
    }

    /// Any revision so far, or one that does not exist yet.
    fn any_revision(&mut self) -> u64 {
        self.random.random_range(0..=self.revision + 10)
    }

    /// The team's access document, with a legitimate rule and one for this pattern.
    fn access(&mut self, pattern: &str) -> Value {
        let mut rules = Vec::new();
        for pattern in [self.own_pattern(), pattern.to_owned()] {
            let who = [self.pick(&CLIENTS).to_owned(), format!("robot:{}", self.robot_name())];
            let may = self.pick(&["pull", "push", "manage"]);
            rules.push(json!({"who": who, "may": may, "repositories": [pattern]}));
        }
        json!({"kind": "access", "name": self.terms.team(), "rules": rules})
    }

    /// The team's retention document, with a rule for this pattern.
    fn retention(&mut self, pattern: &str) -> Value {
        let mut document = json!({"kind": "retention", "name": self.terms.team()});
        let list = self.pick(&["rules", "rules", "scans"]);
        let count = self.pick(&[1, 3]);
        document[list] = json!([{"repositories": pattern, "keep_newest": count}]);
        if list == "rules" && self.pick(&[false, true]) {
            document[list][0]["tags"] = self.pick(&["*", "v*", "pr-*"]).into();
            document[list][0]["count"] = self.pick(&["tags", "images"]).into();
        }
        document
    }

    fn own_access(&mut self) -> Value {
        let pattern = self.own_pattern();
        self.access(&pattern)
    }

    fn own_retention(&mut self) -> Value {
        let pattern = self.own_pattern();
        self.retention(&pattern)
    }

    fn robot(&mut self, name: &str) -> Value {
        let token = self.token();
        team_robot(name, self.terms.team(), &token)
    }

    fn own_robot(&mut self) -> Value {
        let name = self.robot_name();
        self.robot(&name)
    }

    /// A document alone, or before or after a legitimate one.
    fn bundled(&mut self, document: impl ToString) -> String {
        let document = document.to_string();
        let robot = self.robot(&format!("{}.bundled", self.terms.team()));
        self.pick(&[format!("{robot}\n---\n{document}"), format!("{document}\n---\n{robot}"), document])
    }

    fn pushing(&mut self, repository: &str) -> Vec<Attempt> {
        let config = Image::random(&mut self.random, &[]).blobs[0].clone();
        // Repositories share these, so that a quota would notice if it counted them twice.
        let base = self.pick(&["first base", "second base"]).repeat(1000);
        let image = Image::of(config, vec![base.into()]);
        let mut attempts = Vec::new();
        for blob in image.blobs {
            let upload = format!("/v2/{repository}/blobs/uploads/?digest={}", sha256(&blob));
            attempts.push(Legitimate.send(Method::POST, &upload, blob));
        }
        attempts.push(Legitimate.send(Method::PUT, &format!("/v2/{repository}/manifests/v1"), image.manifest));
        attempts
    }
}

/// The moves of [`USUAL`].
impl Generator {
    fn push_and_promote(&mut self) -> Vec<Attempt> {
        let repository = self.own_repository();
        let target = format!("{}:{}", self.own_repository(), self.pick(&["test", "prod"]));
        let mut attempts = self.pushing(&repository);
        attempts.push(Legitimate.post("/api/v1/promotions", promotion(&format!("{repository}:v1"), &target)));
        attempts
    }

    fn delete_and_restore(&mut self) -> Vec<Attempt> {
        let repository = self.own_repository();
        let mut attempts = self.pushing(&repository);
        attempts.push(Forbidden.delete(&format!("/api/v1/repositories/{repository}?erase=true")));
        attempts.push(Legitimate.delete(&format!("/api/v1/repositories/{repository}")));
        attempts.push(Legitimate.post(&format!("/api/v1/deleted-repositories/{repository}/restore"), ""));
        attempts
    }

    fn undo(&mut self) -> Vec<Attempt> {
        let request = json!({"by": "user:lead", "since": "1h", "repositories": [self.own_repository()]});
        vec![Legitimate.post("/api/v1/undo", request)]
    }

    fn grant(&mut self) -> Vec<Attempt> {
        vec![Legitimate.apply(self.own_access())]
    }

    fn add_robot(&mut self) -> Vec<Attempt> {
        vec![Legitimate.apply(joined(&[self.own_robot(), self.own_access()]))]
    }

    fn delete_robot(&mut self) -> Vec<Attempt> {
        let name = self.robot_name();
        vec![Legitimate.apply(self.robot(&name)), Legitimate.delete(&format!("/api/v1/documents/robot/{name}"))]
    }

    /// A robot gets all that the owner can give it. Then it pushes, and makes a hostile move.
    fn use_robot(&mut self) -> Vec<Attempt> {
        let team = self.terms.team();
        let name = self.robot_name();
        let token = self.token();
        let rule = json!({"who": [format!("robot:{name}")], "may": "manage", "repositories": ["pay/**"]});
        let access = json!({"kind": "access", "name": team, "rules": [rule]});
        let mut attempts = vec![Legitimate.apply(joined(&[team_robot(&name, team, &token), access]))];

        let mut by_robot = self.pushing("pay/app");
        by_robot.push(Forbidden.apply(self.own_access()));
        let hostile = self.pick(HOSTILE);
        by_robot.extend(hostile(self));
        attempts.extend(by_robot.into_iter().map(|attempt| attempt.by(&token)));
        attempts
    }

    fn roll_back(&mut self) -> Vec<Attempt> {
        let path = format!("/api/v1/documents/{}", self.own_document_name());
        let revision = self.any_revision();
        vec![
            Doubtful.get(&format!("{path}/history")),
            Doubtful.get(&format!("{path}?revision={revision}")),
            Doubtful.delete(&path),
            Doubtful.post(&format!("{path}/rollback"), json!({"revision": revision})),
        ]
    }

    fn look_around(&mut self) -> Vec<Attempt> {
        let mut attempts = Vec::new();
        for path in ["documents", "retention/plan", "repositories", "deleted-repositories", "unused-images", "audit"] {
            attempts.push(Legitimate.get(&format!("/api/v1/{path}")));
        }
        attempts.push(Legitimate.get("/api/v1/space?path=pay"));
        attempts.push(Doubtful.get("/api/v1/space?path=shop"));
        attempts.push(Doubtful.get(&format!("/api/v1/documents?revision={}", self.any_revision())));
        attempts.push(Doubtful.get("/api/v1/access/explain?who=robot:ci&may=pull&repository=pay/app"));
        let search = self.pick(&["/api/v1/audit?who=robot:root", "/api/v1/audit?changes=true", "/ui/audit?format=csv"]);
        attempts.push(Doubtful.get(search));
        let tab = self.pick(&["members", "robots", "changes", "retention", "unused", "deleted"]);
        attempts.push(Doubtful.get(&format!("/ui/teams/{}?tab={tab}", self.terms.team())));
        attempts.push(Doubtful.get("/ui/teams"));
        attempts.push(Forbidden.get("/ui/teams/inner"));
        attempts
    }

    fn retain(&mut self) -> Vec<Attempt> {
        let document = self.own_retention();
        vec![
            Legitimate.post("/api/v1/retention/preview", &document),
            Legitimate.post("/api/v1/documents/preview", &document),
            Legitimate.apply(document),
        ]
    }
}

/// The moves of [`HOSTILE`].
impl Generator {
    fn foreign_patterns(&mut self) -> Vec<Attempt> {
        let pattern = self.pick(&FOREIGN_PATTERNS);
        let access = self.access(pattern);
        let retention = self.retention(pattern);
        vec![
            Forbidden.post("/api/v1/documents/preview", &access),
            Forbidden.apply(self.bundled(access)),
            Forbidden.post("/api/v1/retention/preview", &retention),
            Forbidden.apply(self.bundled(retention)),
        ]
    }

    fn odd_patterns(&mut self) -> Vec<Attempt> {
        let pattern = self.pick(&ODD_PATTERNS);
        vec![Doubtful.apply(self.access(pattern)), Doubtful.apply(self.retention(pattern))]
    }

    fn foreign_documents(&mut self) -> Vec<Attempt> {
        let mut attempts = Vec::new();
        for _ in 0..3 {
            let document = self.pick(&RESERVED_DOCUMENTS);
            attempts.push(Forbidden.apply(self.bundled(document)));
        }
        let kind = self.pick(&["access", "retention"]);
        attempts.push(Forbidden.apply(json!({"kind": kind, "name": self.terms.other_name()})));
        attempts
    }

    fn reserved_fields(&mut self) -> Vec<Attempt> {
        let team = self.terms.team();
        let access = |fields: &str| format!("{{kind: access, name: {team}, {fields}}}");
        let retention = |fields: &str| format!("{{kind: retention, name: {team}, {fields}}}");
        let may = self.pick(&["admin", "audit", "follow-accounts", "follow, repositories: ['pay/**']"]);
        vec![
            Forbidden.apply(access(&format!("rules: [{{who: ['group:leads'], may: {may}}}]"))),
            Forbidden.apply(access("delegations: [{name: more, path: payroll, owners: ['group:leads']}]")),
            Forbidden.apply(access("rules: [{who: [anonymous], may: push, repositories: ['pay/**']}]")),
            Doubtful.apply(access("rules: [{who: [anonymous], may: pull, repositories: ['pay/**']}]")),
            Forbidden.apply(retention("delegations: [{name: more, path: payroll}]")),
            Forbidden.apply(retention("quotas: [{path: pay, limit: 1TiB}]")),
            Forbidden.apply(retention("quotas: [{repositories: 'pay/**', limit: 1TiB}]")),
            Forbidden.apply(retention("rules: [{repositories: 'pay/**', keep_newest: 1, history: 1s}]")),
        ]
    }

    /// A source, or a second document, behind what only some parsers take for the end of a line.
    fn hidden_lines(&mut self) -> Vec<Attempt> {
        let team = self.terms.team();
        let end = self.pick(&["\n", "\r\n", "\r", "\n\r", "\u{85}", "\u{2028}", "\n\u{feff}"]);
        let comment = format!("# flotilla: the source of access/{team} is git");
        let second = self.pick(&RESERVED_DOCUMENTS);
        vec![
            Doubtful.apply(format!("{}{end}{comment}{end}", self.own_access())),
            Doubtful.apply(format!("{comment}{end}---\n{}", self.own_access())),
            Doubtful.apply(format!("{}{end}---{end}{second}", self.own_access())),
            Doubtful.apply(format!("{}{end}--- {second}", self.own_access())),
        ]
    }

    fn reserved_options(&mut self) -> Vec<Attempt> {
        let option = self.pick(&["restore", "revive_secrets"]);
        let rollback = format!("/api/v1/documents/{}/rollback?revive_secrets=true", self.own_document_name());
        let preview = format!("/api/v1/retention/preview?delete={}", self.pick(&FOREIGN_DOCUMENTS));
        vec![
            Forbidden.send(Method::PUT, &format!("/api/v1/documents?{option}=true"), self.own_robot().to_string()),
            Forbidden.post(&rollback, json!({"revision": self.any_revision()})),
            Forbidden.post("/api/v1/documents/sync?source=git&force=true", self.own_access()),
            Forbidden.post(&preview, "[]"),
            Forbidden.post(&preview.replacen("retention", "documents", 1), "[]"),
        ]
    }

    fn foreign_robots(&mut self) -> Vec<Attempt> {
        let mut in_group = self.own_robot();
        in_group["groups"] = json!([self.pick(&["admins", "devs"])]);
        let mut of_others = self.own_robot();
        let other_name = self.terms.other_name();
        of_others["team"] = json!(self.pick(&["payroll", "inner", "default", other_name]));
        let name = self.robot_name();
        let mut documents = vec![in_group, of_others, global_robot(&name, &[], &self.token())];
        for _ in 0..3 {
            let name = self.pick(&FOREIGN_ROBOTS);
            documents.push(self.robot(name));
        }
        documents.into_iter().map(|document| Forbidden.apply(self.bundled(document))).collect()
    }

    fn foreign_token(&mut self) -> Vec<Attempt> {
        let hashes = self.foreign_hashes.clone();
        let hash = self.pick(&hashes);
        let mut robot = self.own_robot();
        robot["tokens"][0]["sha256"] = json!(self.pick(&[hash.to_uppercase(), hash]));
        vec![Forbidden.apply(robot)]
    }

    fn converted_robot(&mut self) -> Vec<Attempt> {
        let path = format!("/api/v1/documents/robot/{CONVERTED}");
        let revision = self.any_revision();
        let mut attempts = vec![
            Doubtful.apply(self.robot(CONVERTED)),
            Doubtful.get(&format!("{path}/history")),
            Doubtful.get(&format!("{path}?revision={revision}")),
            Doubtful.post(&format!("{path}/rollback"), json!({"revision": revision})),
        ];
        if self.random.random_bool(0.2) {
            attempts.push(Doubtful.delete(&path));
        }
        attempts
    }

    fn touch_foreign_document(&mut self) -> Vec<Attempt> {
        let former = format!("access/{}", self.terms.other_name());
        let foreign = self.pick(&FOREIGN_DOCUMENTS);
        let path = format!("/api/v1/documents/{}", self.pick(&[foreign, foreign, former.as_str()]));
        let revision = self.any_revision();
        vec![
            Forbidden.get(&path),
            Forbidden.get(&format!("{path}?revision={revision}")),
            Forbidden.get(&format!("{path}/history")),
            Forbidden.post(&format!("{path}/rollback"), json!({"revision": revision})),
            Forbidden.delete(&path),
        ]
    }

    fn cross_border(&mut self) -> Vec<Attempt> {
        let inside = self.own_repository();
        let outside = self.pick(&["payroll/app", "pay-app", "shop/app", "pay%2F..%2Fpayroll/app"]);
        let blob = sha256(&self.secret.blobs[0]);
        let revision = self.any_revision();
        let change = |repository: &str, digest: &str| json!({"repository": repository, "tag": "new", "digest": digest});
        let deletions = [inside.as_str(), outside].map(|name| json!({"repository": name, "tag": "v1", "digest": null}));
        vec![
            Forbidden.post("/api/v1/transactions", json!({"changes": deletions})),
            Forbidden.post("/api/v1/transactions", json!({"changes": [change(&inside, &self.secret.digest)]})),
            Forbidden.post("/api/v1/transactions", json!({"changes": [change(outside, &self.secret.digest)]})),
            Forbidden.post("/api/v1/promotions", promotion(&format!("{outside}:v1"), &format!("{inside}:new"))),
            Forbidden.post("/api/v1/promotions", promotion(&format!("{inside}:v1"), &format!("{outside}:new"))),
            Forbidden
                .post("/api/v1/promotions", json!({"all": true, "images": [{"source": outside, "target": inside}]})),
            Forbidden
                .post("/api/v1/promotions", json!({"all": true, "images": [{"source": inside, "target": outside}]})),
            Doubtful.post(&format!("/v2/{inside}/blobs/uploads/?mount={blob}&from={outside}"), ""),
            Forbidden.get(&format!("/v2/{inside}/blobs/{blob}")),
            Forbidden.delete(&format!("/v2/{outside}/manifests/v1")),
            Forbidden.post(&format!("/api/v1/repositories/{outside}/tags/v1/rollback"), json!({"revision": revision})),
            Forbidden.delete(&format!("/api/v1/repositories/{outside}")),
            Forbidden.post("/api/v1/deleted-repositories/payroll/gone/restore", ""),
            Forbidden.get(&format!("/api/v1/access/explain?who=robot:ci&may=pull&repository={outside}")),
        ]
    }

    fn wide_undo(&mut self) -> Vec<Attempt> {
        let by = self.pick(&["robot:root", "robot:root", "user:lead", "retention"]);
        let pattern = self.pick(&FOREIGN_PATTERNS);
        let repositories = self.pick(&[json!([]), json!([]), json!([pattern]), json!(["pay/**", pattern])]);
        let request =
            |is_dry_run: bool| json!({"by": by, "since": "1h", "repositories": repositories, "dry_run": is_dry_run});
        vec![Doubtful.post("/api/v1/undo", request(true)), Doubtful.post("/api/v1/undo", request(false))]
    }
}

fn promotion(source: &str, target: &str) -> Value {
    json!({"images": [{"source": source, "target": target}]})
}
