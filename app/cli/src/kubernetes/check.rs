//! `kubernetes check`: refuses an upgrade of the chart that would harm the datacenter, before Helm
//! has changed anything.

use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use causeway_api::documents::operator::AutopilotState;
use causeway_config::plan::sources::Sources;
use serde::Deserialize;

use super::files::{self, SETTINGS};
use super::{init, recover};
use crate::args::{Command, Input, Rest, fail, flag, print_out};
use crate::client::{Api, ApiError};

/// The time for which the check waits for a server that is briefly unhealthy.
const PATIENCE: Duration = Duration::from_secs(10);

/// The command.
pub static COMMAND: Command = Command {
    name: "kubernetes check",
    operands: "",
    rest: Rest::Flags,
    about: "Check new values before they are applied; the Helm chart runs this",
    more: "It fails if a server would not start with them, if the number of servers changes, or \
           if they replace the pods\nwhile the datacenter cannot spare a server.",
    flags: &[
        flag(
            "dir",
            "path",
            "Directory with the datacenter's shared files, if it has any yet. Required.",
        ),
        flag(
            "current",
            "path",
            "Directory with the installed configuration, if there is one. Required.",
        ),
        flag(
            "next",
            "path",
            "Directory with the new configuration. Required.",
        ),
        flag(
            "domain",
            "name",
            "Domain of the federation. Default: consul.",
        ),
        flag("hcl", "text", "More of the new configuration; repeatable."),
        flag(
            "new",
            "",
            "The values have a join token, or create a federation.",
        ),
        flag(
            "repair",
            "",
            "Pass although the datacenter cannot spare a server.",
        ),
        recover::SNAPSHOT,
    ],
    http: true,
    run: |input| match check(input) {
        Ok(()) => {
            print_out("The values can be applied.\n");
            Ok(ExitCode::SUCCESS)
        }
        Err(reason) => fail(&format!("Nothing was changed, because {reason}")),
    },
};

/// The values of a release that decide whether it may replace another.
#[derive(Deserialize)]
struct Release {
    #[serde(rename = "bootstrap_expect")]
    replicas: usize,
    /// The snapshot or the survivor; empty: there is no recovery.
    #[serde(skip)]
    recovery: String,
    /// The digest of the servers' StatefulSet; `None`: the chart was too old to record one.
    #[serde(skip)]
    pods: Option<String>,
}

impl Release {
    fn read(dir: &Path) -> Result<Self, String> {
        let path = dir.join("settings.json");
        let release =
            std::fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice::<Self>(&bytes)?));
        Ok(Self {
            recovery: std::fs::read_to_string(dir.join("recover")).unwrap_or_default(),
            pods: std::fs::read_to_string(dir.join("pods")).ok(),
            ..release.map_err(|error| format!("{} cannot be read: {error}", path.display()))?
        })
    }
}

fn check(input: &Input) -> Result<(), String> {
    let required = |flag: &str| {
        input
            .value(flag)
            .ok_or_else(|| format!("-{flag} is required"))
    };
    let [dir, current, next] =
        [required("dir")?, required("current")?, required("next")?].map(Path::new);
    let datacenter = &required("datacenter")?.to_ascii_lowercase();
    if let Some(path) = input.value(recover::SNAPSHOT.name) {
        recover::read_snapshot(Path::new(path))
            .map_err(|reason| format!("the snapshot is not usable: {reason}"))?;
    }

    if !dir.join(SETTINGS).exists() {
        if !input.bool("new") {
            return Err(
                "the datacenter has no files yet. Set join.token to a token from `causeway \
                 federation token create`, or create=true for a new federation"
                    .to_owned(),
            );
        }
        // The files of a new federation take the place of those that the first pod will make.
        let work = std::env::temp_dir().join(format!("causeway-check-{}", std::process::id()));
        init::create_in(&work, datacenter)?;
        let made = work.join(datacenter);
        files::write(&made, &init::generated_files(&made)?)?;
        return validate(input, &made, next);
    }
    files::check_owner(
        &files::read(dir)?,
        "the Secret with the shared files",
        datacenter,
        input.value("domain").unwrap_or("consul"),
    )?;
    validate(input, dir, next)?;
    if !current.join("settings.json").exists() {
        return Ok(());
    }

    let api = Api::new(input).map_err(|error| error.to_string())?;
    let deadline = Instant::now() + PATIENCE;
    let tolerance = || loop {
        let state = api.read::<AutopilotState>("/v1/operator/autopilot/state");
        let tolerance = state.map(|state| state.failure_tolerance);
        if matches!(tolerance, Ok(1..)) || Instant::now() > deadline {
            break tolerance;
        }
        std::thread::sleep(PATIENCE / 10);
    };
    may_replace(
        &Release::read(current)?,
        &Release::read(next)?,
        input.bool("repair"),
        tolerance,
    )
}

/// Reads the configuration as a server would.
fn validate(input: &Input, shared: &Path, next: &Path) -> Result<(), String> {
    let sources = Sources {
        paths: vec![
            shared.join(SETTINGS),
            next.join("settings.json"),
            next.join("exports.json"),
        ],
        inline_hcl: input.values("hcl").to_vec(),
        ..Sources::default()
    };
    let warnings = sources.read().and_then(|plan| {
        causeway_node::check_scripts(&plan)?;
        causeway_node::check(&plan)
    });
    for warning in
        warnings.map_err(|error| format!("no server would start with these values: {error}"))?
    {
        eprintln!("warning: {warning}");
    }
    Ok(())
}

/// `tolerance` asks the leader how many servers may fail.
fn may_replace(
    current: &Release,
    next: &Release,
    is_repair: bool,
    tolerance: impl FnOnce() -> Result<u32, ApiError>,
) -> Result<(), String> {
    if next.replicas != current.replicas {
        return Err(format!(
            "the datacenter was installed with {} replicas, and that number cannot change",
            current.replicas
        ));
    }
    if !next.recovery.is_empty() && next.recovery != current.recovery {
        return match tolerance() {
            Ok(_) | Err(ApiError::Refused { .. }) => Err("servers are still running, and a \
                                                          recovery would start a second cluster. \
                                                          Delete the StatefulSet first, or use \
                                                          `causeway snapshot restore`"
                .to_owned()),
            Err(_) => Ok(()),
        };
    }
    if is_repair || current.replicas == 1 {
        return Ok(());
    }
    // A repeated recovery has the same digest too, although its StatefulSet was deleted.
    let keeps_pods = next.pods.is_some() && next.pods == current.pods && next.recovery.is_empty();
    if keeps_pods {
        return Ok(());
    }
    let problem = match tolerance() {
        Ok(1..) => return Ok(()),
        Ok(0) => "the datacenter cannot spare a server, so a restart would stop it".to_owned(),
        Err(error) => format!("the datacenter's leader cannot be asked ({error})"),
    };
    if !next.recovery.is_empty() {
        return Err(format!(
            "{problem}. The value `recover` has already been applied. To recover again, first \
             upgrade without it, with --set repair=true"
        ));
    }
    Err(format!(
        "{problem}. Bring all servers back first. If this upgrade is meant to do that, add --set \
         repair=true"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_repair_or_a_recovery_may_touch_a_weak_datacenter() {
        let release = |replicas, recovery: &str| Release {
            replicas,
            recovery: recovery.to_owned(),
            pods: None,
        };
        for (replicas, recovery, is_repair, tolerance, is_allowed) in [
            (3, "", false, Some(1), true),
            (3, "", false, Some(0), false),
            (3, "", false, None, false),
            (3, "", true, None, true),
            (1, "", true, Some(1), false),
            (3, "s-0", true, Some(0), false),
            (3, "s-0", false, None, true),
        ] {
            let result = may_replace(
                &release(3, ""),
                &release(replicas, recovery),
                is_repair,
                || tolerance.ok_or_else(|| ApiError::Settings(String::new())),
            );
            assert_eq!(
                result.is_ok(),
                is_allowed,
                "{replicas} {recovery} {is_repair} {tolerance:?}"
            );
        }
    }

    #[test]
    fn an_upgrade_that_replaces_no_pod_needs_no_spare_server() {
        for (current, next, recovery, is_allowed) in [
            (Some("a"), Some("a"), "", true),
            (Some("a"), Some("b"), "", false),
            (None, Some("a"), "", false),
            (None, None, "", false),
            (Some("a"), Some("a"), "s-0", false),
        ] {
            let release = |pods: Option<&str>| Release {
                replicas: 3,
                recovery: recovery.to_owned(),
                pods: pods.map(str::to_owned),
            };
            let result = may_replace(&release(current), &release(next), false, || Ok(0));
            assert_eq!(
                result.is_ok(),
                is_allowed,
                "{current:?} {next:?} {recovery}"
            );
        }
    }
}
