//! `flotilla policy explain`: why an image may run or not.

use std::collections::BTreeSet;

use reqwest::Method;

use crate::admission::explain::{DemandExplanation, Explanation, SignatureExplanation};
use crate::cli::image_names;
use crate::cli::options::Query;
use crate::documents::image_reference::without_scheme;
use crate::values::escape;
use crate::values::name::looks_like_host;

const OTHER_HOST: &str = "no image here has this name. If it should, add its host to registry_names in the settings";

/// Print whether an image may run in a namespace, and what each policy says about it
///
/// You can ask about the images that you may pull. Others need the permission audit.
///
/// Example: `flotilla policy explain registry.example.com/shop/cart:1.5.0 --namespace prod-shop`
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Explain {
    /// The image, written as in a pod
    image: String,

    /// The namespace of the pod
    #[arg(short, long)]
    namespace: String,

    /// The ServiceAccount that creates the pod, such as that of an operator. It decides whether the pod is pinned
    #[arg(long, value_name = "NAMESPACE/NAME")]
    created_by: Option<String>,

    #[command(flatten)]
    query: Query,
}

impl Explain {
    pub(super) async fn run(mut self) -> anyhow::Result<()> {
        let has_host = without_scheme(&self.image).split_once('/').is_some_and(|(host, _)| looks_like_host(host));
        anyhow::ensure!(
            has_host || !image_names::is_short(&self.image),
            "without a host, {} is an image of Docker Hub: begin with the name of this registry, as a pod would",
            self.image
        );
        self.image = image_names::completed(&self.query.node, &self.image).await?;
        let encoded = |text: &str| form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>();
        let image = encoded(without_scheme(&self.image));
        let namespace = encoded(&self.namespace);
        let account =
            self.created_by.as_deref().map_or_else(String::new, |it| format!("&service_account={}", encoded(it)));
        let path = format!("/api/v1/admission/explain?image={image}&namespace={namespace}{account}");
        let text = |explanation: &Explanation| self.lines(explanation).join("\n");
        self.query.print(Method::GET, &path, text).await.map(drop)
    }

    fn lines(&self, explanation: &Explanation) -> Vec<String> {
        let Explanation { reference, digest, runs_as, policies, .. } = explanation;
        let mut lines = vec![format!("{} {}", escape::line(&self.image), explanation.verdict(&self.namespace))];
        if let Some(name) = reference {
            lines.push(format!("  full name: {name}"));
            lines.push(match (digest, &explanation.repository) {
                (Some(digest), None) if !explanation.demands.is_empty() => format!("  digest: {digest}; {OTHER_HOST}"),
                (Some(digest), _) => format!("  digest: {digest}"),
                (None, Some(repository)) => {
                    format!("  digest: unknown; this tag is not stored in the repository {repository}")
                }
                (None, None) => format!("  digest: unknown; {OTHER_HOST}"),
            });
        }
        lines.extend(
            runs_as
                .iter()
                .filter(|text| **text != without_scheme(&self.image))
                .map(|text| format!("  runs as: {text}")),
        );
        if explanation.stale {
            lines.push("  the node has no quorum, so its data may be stale".to_owned());
        }
        if let Some(reason) = &explanation.blocks_unchecked {
            lines.push(format!("  it may be blocked or have a blocked platform: {reason}"));
        }
        if policies.is_empty() {
            lines.push(format!("  no policy applies to namespace {}", self.namespace));
        }
        for policy in policies {
            lines.push(format!("policy {} ({}, revision {})", policy.name, policy.mode, policy.revision));
            for rule in policy.rules.iter().filter(|rule| rule.matches) {
                lines.push(format!("  {}: {} applies", rule.verb, rule.name));
            }
            for finding in &policy.findings {
                let rule = finding.rule.as_ref().map_or_else(String::new, |rule| format!(" by {rule}"));
                let effect = format!("{:?}", finding.effect).to_lowercase();
                lines.push(format!("  {effect}{rule}: {}", finding.reason));
            }
        }
        lines.extend(explanation.exceptions.iter().map(|exception| format!("exception: {exception}")));
        lines.extend(explanation.ended_exceptions.iter().map(|exception| format!("ended exception: {exception}")));
        let mut missing_signers = BTreeSet::new();
        for DemandExplanation { demand, signatures } in &explanation.demands {
            lines.push(format!(
                "{demand}{}",
                if signatures.is_empty() { ": the image has no signatures here" } else { "" }
            ));
            for SignatureExplanation { manifest, summary, objection, signer } in signatures {
                let verdict = objection
                    .as_ref()
                    .map_or("meets this requirement".to_owned(), |reason| format!("does not count: {reason}"));
                lines.push(format!("  {summary}: {verdict}\n    in {manifest}"));
                missing_signers.extend(signer);
            }
        }
        for signer in missing_signers {
            lines.push(format!(
                "\n# If you trust this identity, apply this signer, and name it in the policy:\n{}",
                signer.join("\n")
            ));
        }
        lines
    }
}
