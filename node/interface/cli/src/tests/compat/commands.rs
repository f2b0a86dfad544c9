//! The CLI's commands, flags and exit codes, and what each command prints with `-o json`.

use clap::{Arg, ArgAction, Command, CommandFactory};

use super::{ApiContract, REQUIRED};

use crate::{Cli, exit::CliExit};

/// The output of each command with `-o json`, named as in [`super::json_objects`]. A flag that changes the output gets
/// its own entry.
pub(super) const PRINTED: &[(&str, &str)] = &[
    ("backup cancel", "backup-task"),
    ("backup create", "backup-task"),
    ("backup delete", "backup"),
    ("backup get", "copied-from-backup"),
    ("backup job create", "backup-job"),
    ("backup job delete", "backup-job"),
    ("backup job list", "list of backup-job"),
    ("backup job pause", "backup-job"),
    ("backup job resume", "backup-job"),
    ("backup job run", "backup-job"),
    ("backup job set", "backup-job"),
    ("backup list", "list of backup"),
    ("backup prove", "backup-task"),
    ("backup restore", "restored-vm"),
    ("backup rollback", "backup-task"),
    ("backup show", "backup-detail"),
    ("backup tasks", "list of backup-task"),
    ("chaos abort", "chaos"),
    ("chaos allow", "chaos"),
    ("chaos inject", "fault"),
    ("chaos inject --dry-run", "fault-forecast"),
    ("chaos list", "chaos"),
    ("chaos run", "chaos-run"),
    ("chaos run --dry-run", "list of fault-forecast"),
    ("cluster balance", "balanced"),
    ("cluster drop-entry", "dropped-entry"),
    ("cluster init", "founded-cluster"),
    ("cluster pause-healing", "healing"),
    ("cluster recover", "recovery-plan"),
    ("cluster recover --operator", "recovered-cluster"),
    ("cluster recover --take", "taken-cluster"),
    ("cluster resume-healing", "healing"),
    ("cluster set", "settings"),
    ("cluster show", "settings"),
    ("cluster share-key", "node"),
    ("cluster shutdown", "cluster-shutdown"),
    ("cluster start", "cluster-shutdown"),
    ("cluster status", "cluster"),
    ("status", "cluster"),
    ("cluster token", "token"),
    ("cluster upgrade", "list of node"),
    ("completions", "nothing"),
    ("debug bundle", "bundle"),
    ("events", "events"),
    ("events --follow", "event, gap"),
    ("exit-codes", "nothing"),
    ("lab add", "lab"),
    ("lab cut", "lab"),
    ("lab down", "lab-down"),
    ("lab env", "lab-env"),
    ("lab exec", "nothing"),
    ("lab heal", "lab"),
    ("lab kill", "lab"),
    ("lab pause", "lab"),
    ("lab plug", "lab"),
    ("lab restart", "lab"),
    ("lab crash", "lab"),
    ("lab resume", "lab"),
    ("lab start", "lab"),
    ("lab status", "lab"),
    ("lab stop", "lab"),
    ("lab unplug", "lab"),
    ("lab up", "lab"),
    ("lab web", "lab-web"),
    ("man", "manual"),
    ("metrics", "nothing"),
    ("node check", "list of check"),
    ("node drain", "node"),
    ("node drain --dry-run", "drain-plan"),
    ("node join", "joined-node"),
    ("node link add", "node"),
    ("node link list", "list of node"),
    ("node link remove", "node"),
    ("node list", "list of node"),
    ("node readdress", "moved-node"),
    ("node remove", "removed-node"),
    ("node run", "nothing"),
    ("node set", "node"),
    ("node show", "node"),
    ("node undrain", "node"),
    ("notify add", "channel"),
    ("notify list", "list of channel"),
    ("notify remove", "channel"),
    ("notify test", "channel"),
    ("op cancel", "ended-operation"),
    ("op cancel --detach", "operation"),
    ("op list", "list of operation"),
    ("op show", "operation"),
    ("op watch", "ended-operation"),
    ("pool add", "pool"),
    ("pool list", "list of pool"),
    ("pool remove", "pool"),
    ("pool set", "pool"),
    ("snapshot clone", "cloned"),
    ("vm clone", "transfer"),
    ("snapshot create", "snapshot"),
    ("snapshot delete", "snapshot"),
    ("snapshot list", "list of snapshot"),
    ("snapshot rollback", "snapshot"),
    ("top", "top"),
    ("user add", "key"),
    ("user certificate", "access"),
    ("user key", "key"),
    ("user list", "list of user"),
    ("user ports", "access"),
    ("user remove", "user"),
    ("user set", "user"),
    ("vm console", "nothing"),
    ("vm create", "vm"),
    ("vm create --dry-run", "vm-plan"),
    ("vm delete", "vm"),
    ("vm eject", "vm"),
    ("vm eject --dry-run", "vm-plan"),
    ("vm grow", "vm"),
    ("vm insert", "vm"),
    ("vm insert --dry-run", "vm-plan"),
    ("vm screen", "nothing"),
    ("vm export", "vm-file"),
    ("vm list", "list of vm"),
    ("vm failover", "vm"),
    ("vm log", "vm-log"),
    ("vm nic add", "vm"),
    ("vm nic add --dry-run", "vm-plan"),
    ("vm nic remove", "vm"),
    ("vm nic remove --dry-run", "vm-plan"),
    ("vm nic set", "vm"),
    ("vm migrate", "ended-operation"),
    ("vm migrate --dry-run", "preflight"),
    ("vm release", "vm"),
    ("vm rename", "vm"),
    ("vm rename --dry-run", "vm-plan"),
    ("vm restart", "vm"),
    ("vm set", "vm"),
    ("vm set --dry-run", "vm-plan"),
    ("vm show", "vm"),
    ("vm place", "vm"),
    ("vm place --dry-run", "vm-plan"),
    ("vm protect", "vm"),
    ("vm protect --dry-run", "lockstep-preflight"),
    ("vm protect none|restart --dry-run", "vm-plan"),
    ("vm start", "vm"),
    ("vm stop", "vm"),
    ("vm takeback", "vm"),
    ("vm verify", "vm"),
    ("vm why", "why"),
    ("volume accept", "volume"),
    ("volume attach", "volume"),
    ("volume attach --dry-run", "vm-plan"),
    ("volume create", "volume"),
    ("volume delete", "volume"),
    ("volume detach", "volume"),
    ("volume detach --dry-run", "vm-plan"),
    ("volume export", "transfer"),
    ("volume grow", "volume"),
    ("volume import", "transfer"),
    ("volume list", "list of volume"),
    ("volume move", "operation"),
    ("volume rename", "volume"),
    ("volume set", "volume"),
    ("volume replica add", "volume"),
    ("volume replica remove", "volume"),
    ("volume show", "volume"),
    ("volume verify", "verification"),
    ("repo accept-loss", "repository-loss"),
    ("repo add", "repository-check"),
    ("repo check", "repository-check"),
    ("repo confirm", "repository"),
    ("repo key", "recovery-sheet"),
    ("repo list", "list of repository"),
    ("repo prune", "backup-task"),
    ("repo remove", "repository"),
    ("repo set", "repository-check"),
    ("repo verify", "backup-task"),
    ("vm undelete", "list of deleted"),
    ("vm undelete OLD", "vm"),
    ("volume purge", "recycle-bin"),
    ("volume undelete", "list of deleted"),
    ("volume undelete OLD", "volume"),
    ("apply", "list of step"),
    ("export", "site-file"),
    ("image add", "image"),
    ("image delete", "image"),
    ("image list", "list of image"),
    ("image show", "image"),
    ("guard decide", "guard"),
    ("guard release", "guard"),
    ("guard reserve", "guard"),
    ("guard show", "guard"),
    ("quota list", "list of quota"),
    ("quota remove", "quota"),
    ("quota set", "quota"),
    ("sso disable", "sso"),
    ("sso grant", "sso"),
    ("sso revoke", "sso"),
    ("sso set", "sso"),
    ("sso show", "sso"),
    ("vm import", "vm"),
    ("vm import --dry-run", "vm-plan"),
    ("vm migrate --tag", "list of bulk-result"),
    ("vm restart --tag", "list of bulk-result"),
    ("vm set --tag", "list of bulk-result"),
    ("vm start --tag", "list of bulk-result"),
    ("vm stop --tag", "list of bulk-result"),
];

pub(super) fn current() -> ApiContract {
    let mut contract = ApiContract::default();
    record_command(&Cli::command(), "pollux", &mut contract);
    for (verb, value) in PRINTED {
        contract.add(verb, format_args!("prints {value}"));
    }
    contract.add("a verb that fails", "prints failure");
    for exit in CliExit::ALL {
        contract.add(format_args!("exit code {}", exit.code()), format_args!("{exit:?}"));
    }
    contract
}

/// Adds the arguments and options of `command`, called `name`, and of all below it.
pub(super) fn record_command(command: &Command, name: &str, contract: &mut ApiContract) {
    let positional = command.get_arguments().filter(|arg| arg.is_positional());
    for (arg, position) in positional.zip(1..) {
        let subject = format!("{name} argument {position}");
        contract.add(&subject, value_name(arg));
        record_argument(arg, &subject, contract);
    }
    for arg in command.get_arguments().filter(|arg| !arg.is_positional()) {
        let long = arg.get_long().expect("every flag has a long form");
        // An alias is promised like a flag of its own, so that a renamed flag keeps its promises.
        for long in arg.get_all_aliases().into_iter().flatten().chain([long]) {
            let subject = format!("{name} --{long}");
            let value = if arg.get_action().takes_values() { value_name(arg) } else { "a switch".to_owned() };
            contract.add(&subject, value);
            for short in arg.get_short().into_iter().chain(arg.get_all_short_aliases().into_iter().flatten()) {
                contract.add(&subject, format_args!("also -{short}"));
            }
            record_argument(arg, &subject, contract);
        }
    }
    for verb in command.get_subcommands() {
        let words = if name == "pollux" { verb.get_name().to_owned() } else { format!("{name} {}", verb.get_name()) };
        for alias in verb.get_all_aliases() {
            contract.add(&words, format_args!("also {alias}"));
        }
        if !verb.has_subcommands() {
            let printed = PRINTED.iter().any(|(known, _)| *known == words);
            assert!(printed, "`pollux {words}` is not in PRINTED: add what it prints with -o json");
        }
        record_command(verb, &words, contract);
    }
}

fn record_argument(arg: &Arg, subject: &str, contract: &mut ApiContract) {
    for word in arg.get_possible_values() {
        contract.add(subject, format_args!("\"{}\"", word.get_name()));
    }
    if let Some(variable) = arg.get_env() {
        contract.add(subject, format_args!("or ${}", variable.to_string_lossy()));
    }
    if matches!(arg.get_action(), ArgAction::Append) {
        contract.add(subject, "may be repeated");
    }
    if arg.is_required_set() {
        contract.add(subject, REQUIRED);
    }
}

/// The value's kind, as the help names it.
fn value_name(arg: &Arg) -> String {
    arg.get_value_names().unwrap_or_default().iter().map(|name| format!("<{name}>")).collect::<Vec<_>>().join(" ")
}
