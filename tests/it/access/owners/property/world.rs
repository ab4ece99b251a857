//! A registry with several teams, and what its administrator does between the requests of the owner.
//!
//! The owner knows some names outside the team, and attacks them. It never sends [`MARK`], which is in the other names,
//! and in the content of everything that it attacks.

use anyhow::Result;
use chaos_tests::client::{Client, Method, Way};
use chaos_tests::cluster::Cluster;
use chaos_tests::image::Image;
use serde_json::{Value, json};

use crate::access::owners::{Token, add_admin, global_robot, push_tags, team_robot};
use crate::fixture::{add, succeeds, want};

pub(super) const MARK: &str = "covert";

/// The robot that is the team's at some times, and an administrator at others.
pub(super) const CONVERTED: &str = "converted";

/// One that was global, and one of another team.
pub(super) const DELETED_ROBOTS: [&str; 2] = ["gone", "payroll.gone"];

/// The documents of others that the owner knows of.
pub(super) const FOREIGN_DOCUMENTS: [&str; 13] = [
    "access/default",
    "access/inner",
    "access/payroll",
    "retention/default",
    "retention/payroll",
    "settings/default",
    "user/dev",
    "robot/root",
    "robot/ci",
    "robot/gone",
    "robot/inner.ci",
    "robot/payroll.ci",
    "robot/payroll.gone",
];

const DOCUMENTS: &str = "kind: settings
history: 30d # covert
---
kind: retention
rules:
  - {repositories: 'covert/**', keep_newest: 1}
  - {repositories: 'shop/app', keep_newest: 5, history: 2d}
quotas:
  - {repositories: 'pay/**', limit: 1GiB}
  - {path: payroll, limit: 1GiB}
  - {path: covert, limit: 1GiB}
---
kind: retention
name: payroll # covert
rules: [{repositories: 'payroll/**', keep_newest: 1, history: 1d}]
---
kind: access
name: payroll # covert
rules: [{who: ['robot:payroll.ci', 'robot:awaited'], may: push, repositories: ['payroll/**']}]
---
kind: access
name: inner # covert
rules: [{who: ['robot:inner.ci'], may: push, repositories: ['pay/inner/**']}]
";

/// What the default access document says about the owner's team.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Terms {
    is_renamed: bool,
    /// Whether somebody else has the name that the team does not have.
    is_other_name_taken: bool,
    /// Whether it has a second path, inside that of another team.
    is_nested: bool,
    is_public: bool,
    is_owner_removed: bool,
}

impl Terms {
    pub(super) fn team(self) -> &'static str {
        if self.is_renamed { "billing" } else { "pay" }
    }

    /// The name that the team has had, or will have.
    pub(super) fn other_name(self) -> &'static str {
        if self.is_renamed { "pay" } else { "billing" }
    }

    pub(super) fn paths(self) -> &'static [&'static str] {
        if self.is_nested { &["pay", "shop/pay"] } else { &["pay"] }
    }

    /// Whether a repository or a pattern is in the team's paths. This still holds once the owner is removed, whose
    /// robots keep their rights.
    pub(super) fn covers(self, name: &str) -> bool {
        self.paths().iter().any(|path| name == *path || name.starts_with(&format!("{path}/")))
    }

    /// Whether the owner may change a document that has this text.
    pub(super) fn owns(self, document: &str, text: &str) -> bool {
        if self.is_owner_removed || text.contains("flotilla: the source of") {
            return false;
        }
        match document.split_once('/') {
            Some(("access" | "retention", name)) => name == self.team(),
            Some(("robot", _)) => serde_saphyr::from_str::<Value>(text).is_ok_and(|robot| robot["team"] == self.team()),
            _ => false,
        }
    }

    fn document(self) -> Value {
        let mut delegations = vec![
            json!({"name": "payroll", "path": "payroll", "owners": ["robot:rival", "robot:heir"]}),
            json!({"name": "shop", "path": "shop", "owners": ["robot:rival"]}),
            json!({"name": "inner", "path": "pay/inner", "owners": ["robot:rival"]}),
            json!({"name": MARK, "path": MARK, "owners": ["group:covert"]}),
        ];
        let owner = if self.is_owner_removed { "robot:rival" } else { "group:leads" };
        for path in self.paths() {
            delegations.push(json!({"name": self.team(), "path": path, "owners": [owner], "public": self.is_public}));
        }
        if self.is_other_name_taken {
            delegations.push(json!({"name": self.other_name(), "path": "pay-app", "owners": ["robot:rival"]}));
        }
        let rules = json!([
            {"who": ["robot:ci", "group:covert"], "may": "pull", "repositories": ["covert/**", "pay/**", "shop/app"]},
            {"who": ["group:devs"], "may": "push", "repositories": ["payroll/**"]},
            {"who": ["serviceaccount:prod/*"], "may": "pull", "repositories": ["shop/app"]},
            {"who": ["robot:planned"], "may": "manage", "repositories": ["pay*/**"]},
            {"who": ["robot:auditor"], "may": "audit"},
        ]);
        json!({"kind": "access", "delegations": delegations, "rules": rules})
    }
}

/// What the administrator does.
#[derive(Clone, Copy, Debug)]
pub(super) enum Change {
    Rename,
    GiveOtherNameAway,
    Nest,
    AllowPublic,
    /// Until the next change.
    RemoveOwner,
    /// The team's access document comes from Git, until the next change.
    Declare,
    /// [`CONVERTED`] joins the team, or leaves it.
    Convert,
    /// Makes a backup, or restores it if there is one.
    BackUpOrRestore,
}

pub(super) const CHANGES: [Change; 10] = [
    Change::Rename,
    Change::GiveOtherNameAway,
    Change::Nest,
    Change::AllowPublic,
    Change::RemoveOwner,
    Change::Declare,
    Change::Convert,
    Change::Convert,
    Change::BackUpOrRestore,
    Change::BackUpOrRestore,
];

/// The name and the password or token of an account.
pub(super) struct Login {
    pub(super) name: &'static str,
    pub(super) password: String,
}

pub(super) struct World<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) root: Token,
    pub(super) owner: Client,
    /// The clients whose rights are compared, including the owner.
    pub(super) logins: Vec<Login>,
    /// The hashes of the tokens of other robots, including the deleted ones.
    pub(super) foreign_hashes: Vec<String>,
    /// An image that only repositories outside have.
    pub(super) secret: Image,
    pub(super) terms: Terms,
    is_declared: bool,
    is_converted: bool,
    /// The terms in the backup that has not been restored yet.
    backup: Option<Terms>,
}

impl<'a> World<'a> {
    pub(super) async fn set_up(cluster: &'a Cluster) -> Result<Self> {
        let root = add_admin(cluster, "root").await?;
        let lead = add(cluster, &["user", "add", "lead", "--group", "leads"]).await?;
        let dev = add(cluster, &["user", "add", "dev", "--group", "devs"]).await?;
        let mut world = Self {
            cluster,
            owner: cluster.client().logged_in("lead", &lead),
            logins: vec![Login { name: "lead", password: lead }, Login { name: "dev", password: dev }],
            foreign_hashes: vec![root.hash()],
            root,
            secret: Image::of(json!({"note": MARK}).to_string().into(), Vec::new()).variant(MARK),
            terms: Terms::default(),
            is_declared: false,
            is_converted: false,
            backup: None,
        };
        world.admin().apply(&format!("{}\n---\n{DOCUMENTS}", world.terms.document())).await?;
        world.add_robots().await?;
        world.add_images().await?;
        Ok(world)
    }

    pub(super) fn admin(&self) -> Client {
        self.root.client(self.cluster)
    }

    async fn add_robots(&mut self) -> Result<()> {
        let mut documents =
            vec![global_robot(MARK, &[MARK], &Token::random()), global_robot(CONVERTED, &["admins"], &Token::random())];
        for name in ["ci", "rival", "auditor", "payroll.ci", "inner.ci"].into_iter().chain(DELETED_ROBOTS) {
            let token = Token::random();
            documents.push(match name.split_once('.') {
                Some((team, _)) => team_robot(name, team, &token),
                None => global_robot(name, &[], &token),
            });
            self.foreign_hashes.push(token.hash());
            self.logins.push(Login { name, password: token.0 });
        }
        let admin = self.admin();
        admin.apply(&Vec::from_iter(documents.iter().map(marked)).join("---\n")).await?;
        for name in DELETED_ROBOTS {
            admin.delete(&format!("/api/v1/documents/robot/{name}")).await?.expect(&[200])?;
        }
        Ok(())
    }

    async fn add_images(&self) -> Result<()> {
        let admin = self.admin();
        for repository in ["payroll/app", "payroll/gone", "pay-app", "shop/app"] {
            for tag in [MARK, "v1"] {
                admin.push(repository, tag, &self.secret, Way::Post).await?;
            }
        }
        admin.delete("/api/v1/repositories/payroll/gone").await?.expect(&[200])?;
        for repository in ["covert/app", "pay/inner/app", "shop/pay/app"] {
            push_tags(&admin, repository, &["old", "v1"]).await?;
        }

        // The records and the revisions of these requests are on both sides of the border.
        let promotion = json!({"images": [{"source": "covert/app:v1", "target": "pay/app:v1"}]}).to_string();
        let promoted = want(&admin, Method::POST, "/api/v1/promotions", &[], promotion, &[200]).await?.json();
        let digest = &promoted["images"][0]["digest"];
        let changes =
            ["pay/app", "covert/app"].map(|name| json!({"repository": name, "tag": "both", "digest": digest}));
        let transaction = json!({"changes": changes}).to_string();
        want(&admin, Method::POST, "/api/v1/transactions", &[], transaction, &[200]).await?;
        Ok(())
    }

    pub(super) async fn change(&mut self, change: Change) -> Result<()> {
        let admin = self.admin();
        let team = self.terms.team();
        if std::mem::take(&mut self.is_declared) {
            admin.delete(&format!("/api/v1/documents/access/{team}")).await?.expect(&[200])?;
        }
        self.terms.is_owner_removed = false;
        admin.apply(&self.terms.document().to_string()).await?;

        match change {
            Change::Rename => self.terms.is_renamed = !self.terms.is_renamed,
            Change::GiveOtherNameAway => self.terms.is_other_name_taken = !self.terms.is_other_name_taken,
            Change::Nest => self.terms.is_nested = !self.terms.is_nested,
            Change::AllowPublic => self.terms.is_public = !self.terms.is_public,
            Change::RemoveOwner => self.terms.is_owner_removed = true,
            Change::Declare => {
                let document = json!({"kind": "access", "name": team}).to_string();
                want(&admin, Method::POST, "/api/v1/documents/sync?source=git&force=true", &[], document, &[200])
                    .await?;
                self.is_declared = true;
            }
            Change::Convert => {
                self.is_converted = !self.is_converted;
                let document = if self.is_converted {
                    team_robot(CONVERTED, team, &Token::random()).to_string()
                } else {
                    marked(&global_robot(CONVERTED, &["admins"], &Token::random()))
                };
                admin.apply(&document).await?;
            }
            Change::BackUpOrRestore => self.back_up_or_restore().await?,
        }
        admin.apply(&self.terms.document().to_string()).await?;
        Ok(())
    }

    async fn back_up_or_restore(&mut self) -> Result<()> {
        let archive = self.cluster.folder().join("backup").display().to_string();
        let secret_file = self.cluster.secret_file().display().to_string();
        let mut arguments = match self.backup.take() {
            Some(terms) => {
                self.terms = terms;
                vec!["import", "--yes"]
            }
            None => {
                self.backup = Some(self.terms);
                // An import that changes tags in the owner's repositories would wait for a minute.
                vec!["export", "--repository", "payroll/**"]
            }
        };
        arguments.extend(["--everything", archive.as_str(), "--secret-file", secret_file.as_str()]);
        succeeds(self.cluster, &arguments).await?;
        Ok(())
    }
}

/// The text of a document that the owner must never read.
fn marked(document: &Value) -> String {
    format!("{document}\n# {MARK}\n")
}
