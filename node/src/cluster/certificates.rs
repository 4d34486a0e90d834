//! Until when nodes' certificates are good, and who renews them.

use std::{fs, path::Path};

use anyhow::Context as _;
use serde_json::json;

use super::{
    args::CertificatesArgs,
    table::{ending, table},
    target::Target,
};
use crate::{
    clock,
    console::{Output, done, say},
    exit::{Failure, OrExit as _, Reason},
    pki::{
        authority::{Authority, Pair},
        init_tls::CLUSTER_CA,
    },
};

/// Shows that, or changes who does it.
pub(super) async fn run(args: &CertificatesArgs) -> Result<(), Failure> {
    let target = Target::find(&args.admin)?;
    let output = args.admin.output;
    if let Some(dir) = &args.keep {
        let Pair { certificate, key } = authority(dir).or_exit(Reason::Configuration)?;
        target.keep_authority(&certificate, &key).await?;
        done(output, "nodes renew their certificates by themselves, months before they end");
        return Ok(());
    }
    if args.forget {
        target.forget_authority().await?;
        done(output, "`heliograph init-tls --renew` renews the nodes' certificates from now on");
        return Ok(());
    }
    let (status, is_kept) = (target.status().await?, target.keeps_authority().await?);
    match output {
        Output::Text => {
            let now = clock::since_epoch().as_secs();
            let mut rows = vec![["NODE", "CERTIFICATE", "END"].map(str::to_owned).to_vec()];
            for node in &status.nodes {
                let row = |kind, end| vec![node.id.to_string(), kind, end];
                let known = node.certificates.iter();
                rows.extend(known.map(|one| row(one.kind.to_string(), ending(one.end, now))));
                if node.certificates.is_empty() {
                    rows.push(row("-".into(), "not known".into()));
                }
            }
            say!("{}", table(&rows).trim_end());
            say!(
                "{}",
                match is_kept {
                    true => "nodes renew what proves them to each other by themselves",
                    false =>
                        "`heliograph init-tls --renew` renews them; with --keep nodes renew what proves them to each other by themselves",
                }
            );
        }
        Output::Json => {
            let ends = status
                .nodes
                .iter()
                .map(|node| json!({ "node": node.id, "certificates": node.certificates }));
            say!("{}", json!({ "nodes": ends.collect::<Vec<_>>(), "are_renewed": is_kept }));
        }
    }
    Ok(())
}

/// The authority that `init-tls` made in `dir`, if it is one.
fn authority(dir: &Path) -> anyhow::Result<Pair> {
    let read = |ending: &str| {
        let path = dir.join(format!("{CLUSTER_CA}.{ending}"));
        fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
    };
    let pair = Pair { certificate: read("crt")?, key: read("key")? };
    Authority::load(&pair).with_context(|| format!("{} has no authority", dir.display()))?;
    Ok(pair)
}
