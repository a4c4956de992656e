//! Redeems a join token into the directory that the service will read.

use std::path::{Path, PathBuf};

use causeway_certs::in_force;
use causeway_certs::succession::certificate;
use causeway_certs::tls_config::join::fingerprint;
use causeway_config::options::table as t;
use causeway_config::plan::definitions;
use causeway_node::datadir::history;
use causeway_proto::join_token::{Purpose, Token};
use causeway_proto::machines::is_pattern;

use super::account::Account;
use super::changes::{Changes, at};
use super::files::{PACKAGED_CONFIG, check_address};
use super::occupant::{self, CONFIG_ROOT, Occupant, Target};
use super::service::Service;
use crate::args::{Input, print_out};
use crate::federation::join::{self, Caller};

/// The file beside a datacenter's directory with the fingerprint of the last redeemed token. Such
/// a token works once, and its CA may be retired when the command is repeated.
const RECEIPT_FILE: &str = ".redeemed-token";

pub(super) struct Redemption {
    pub(super) target: Target,
    token: Token,
    /// The flags for `federation join`.
    flags: Input,
    there: Occupant,
    /// Whether the directory has what this token would give.
    is_done: bool,
}

/// Whether a node trusts the CA that has issued a token.
fn is_of_same_federation(there: &Occupant, token: &Token) -> bool {
    let authorities = there.authorities().unwrap_or_default();
    let mut certificates =
        in_force::secrets(&authorities).filter_map(|pem| certificate(pem.as_bytes()));
    certificates.any(|der| fingerprint(&der) == *token.pin)
}

impl Redemption {
    /// `parent`: the value of `-dir`.
    pub(super) fn check(
        token: Token,
        input: &Input,
        parent: Option<PathBuf>,
        service: &Service,
    ) -> Result<Self, String> {
        if input.bool("other-files") {
            return Err("-other-files does not apply to a join token".to_owned());
        }
        let name = input.value("datacenter").unwrap_or(&token.datacenter);
        let datacenter =
            causeway_proto::name::own_datacenter(name).map_err(|error| error.to_string())?;
        let directory = match (token.purpose(), parent) {
            (Purpose::Machine, Some(_)) => {
                return Err("-dir does not apply to a token for machines".to_owned());
            }
            (Purpose::Machine, None) => CONFIG_ROOT.into(),
            (_, parent) => service.directory_of(&datacenter, parent),
        };
        let there = Occupant::read(&directory)?;
        occupant::check_others(&there, &datacenter, service.directory())?;

        let mut redemption = Self {
            target: Target {
                is_server: token.purpose() == Purpose::Datacenter
                    || there.settings.bool(&t::SERVER),
                is_member: there.is_complete(),
                directory,
                datacenter,
            },
            token,
            flags: input.only(join::SHARED_FLAGS),
            there,
            is_done: false,
        };
        if redemption.token.purpose() == Purpose::Machine {
            redemption.check_machine()?;
        } else {
            redemption.check_datacenter()?;
        }
        if redemption.is_done {
            if let Some(flag) = join::SHARED_FLAGS
                .iter()
                .find(|flag| input.value(flag).is_some())
            {
                eprintln!(
                    "Note: -{flag} counts only when a token is redeemed. To change the node, edit its files."
                );
            }
            return Ok(redemption);
        }
        join::check(&redemption.flags, &redemption.token).map_err(|error| error.to_string())?;
        // The other settings can be checked only together with those of the join.
        definitions::read(&redemption.there.settings).map_err(|error| error.to_string())?;
        if let Some(servers) = input.value("servers")
            && redemption.token.purpose() == Purpose::Datacenter
            && !input.bool("new-address")
        {
            let servers = Vec::from_iter(servers.split(',').map(str::to_owned));
            check_address(&redemption.target.datacenter, &servers, false)?;
        }
        Ok(redemption)
    }

    fn check_machine(&mut self) -> Result<(), String> {
        self.flags.push("out", CONFIG_ROOT.to_owned());
        let there = &self.there;
        let is_other = there.datacenter() != self.target.datacenter || self.target.is_server;
        if is_other && (there.is_member || there.has_joined()) {
            return Err(format!(
                "this machine is set up as {}, and the token is for a client agent of {}. {}",
                there.description(),
                self.target.datacenter,
                there.removal()
            ));
        }
        if !there.is_member {
            return Ok(());
        }
        let Some(identity) = &there.identity else {
            return Ok(());
        };
        let of_token = Some(self.token.node.as_str()).filter(|node| !is_pattern(node));
        let named = self.flags.value("node").or(of_token);
        if let Some(node) = named.filter(|node| !node.eq_ignore_ascii_case(&identity.node_name)) {
            return Err(format!(
                "this machine is the member {}, and cannot join as {node}. {}",
                identity.node_name,
                there.removal()
            ));
        }
        // Without `node_name`, the join would derive a name of its own.
        if !there.settings.is_set(&t::NODE_NAME) {
            self.flags.push("node", identity.node_name.clone());
        }
        Ok(())
    }

    fn receipt(&self) -> (PathBuf, String) {
        let fingerprint = in_force::fingerprint(&self.token.render());
        (
            self.target.directory.with_file_name(RECEIPT_FILE),
            fingerprint + "\n",
        )
    }

    fn check_datacenter(&mut self) -> Result<(), String> {
        let directory = &self.target.directory;
        let parent = directory.parent().unwrap_or(directory);
        self.flags.push("out", parent.display().to_string());
        let has = |file: &str| directory.join(file).exists();
        let is_installed = self.target.is_member || has("server.json") || has("gateway.json");
        let (file, receipt) = self.receipt();
        self.is_done =
            is_installed && std::fs::read_to_string(file).is_ok_and(|stored| stored == receipt);
        if self.is_done {
            return Ok(());
        }
        match (self.token.purpose(), is_installed) {
            (Purpose::Renewal, false) => Err(format!(
                "the token renews the certificates of {}, and {} has no server or gateway. Set the \
                 machine up from an archive first, or renew other layouts with `causeway federation join`",
                self.target.datacenter,
                directory.display()
            )),
            (Purpose::Renewal, true) | (_, false) => Ok(()),
            (_, true) if is_of_same_federation(&self.there, &self.token) => {
                eprintln!("Note: the token is not used, because this machine has joined already.");
                self.is_done = true;
                Ok(())
            }
            (_, true) => Err(format!(
                "this machine is set up as {}, and the token is of another CA. {}",
                self.there.description(),
                self.there.removal()
            )),
        }
    }

    pub(super) fn apply(&self, account: &Account, changes: &mut Changes) -> Result<(), String> {
        let directory = &self.target.directory;
        if self.token.purpose() == Purpose::Machine && !self.there.has_joined() {
            self.prepare_data(changes)?;
        }
        let what = format!(
            "redeem the token, and write the credentials to {}",
            directory.display()
        );
        if changes.is_dry_run() {
            // A machine that has joined only compares its files with the servers' settings.
            if !self.is_done && !self.there.has_joined() {
                changes.report(&what);
            }
        } else if !self.is_done {
            let joined = join::redeem(&self.flags, self.token.clone(), Caller::Setup)
                .map_err(|error| format!("not joined: {error}"))?;
            if joined.has_changed {
                changes.report(&what);
                print_out(&joined.text);
            }
            if self.token.purpose() != Purpose::Machine {
                let (file, receipt) = self.receipt();
                causeway_util::files::replace(&file, receipt, causeway_util::files::PRIVATE)
                    .map_err(at(&file))?;
            }
        }
        account.hand_over(&self.target, &[], changes)
    }

    /// Gives a machine without the package the package's data directory. If a client has run there
    /// without meeting anybody, lets it take its new name.
    fn prepare_data(&self, changes: &mut Changes) -> Result<(), String> {
        let template = Path::new(CONFIG_ROOT).join("causeway.hcl");
        match &self.there.data_dir {
            None if !template.exists() => changes.write(&template, PACKAGED_CONFIG),
            Some(data)
                if self.there.identity.is_some()
                    && !self.there.is_member
                    && !history::is_alone(data) =>
            {
                let what = format!(
                    "free {} from the name of an agent that ran alone",
                    data.display()
                );
                changes.make(&what, || history::mark_alone(data))
            }
            _ => Ok(()),
        }
    }
}
