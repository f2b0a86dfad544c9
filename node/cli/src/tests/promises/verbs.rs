//! The command line: verbs, flags, exit codes, and the value that each verb prints with `-o json`.

use clap::{Arg, ArgAction, Command, CommandFactory};

use super::{NEEDED, Promises};

use crate::{Cli, exit::Exit};

/// Values that verbs print with `-o json`, by the names that [`super::objects`] gives them. Those of one verb stand one below the
/// other, with the flag that makes the difference.
pub(super) const PRINTED: &[(&str, &str)] = &[
    ("chaos abort", "chaos"),
    ("chaos allow", "chaos"),
    ("chaos inject", "fault"),
    ("chaos inject --dry-run", "fault-forecast"),
    ("chaos list", "chaos"),
    ("chaos run", "chaos-run"),
    ("chaos run --dry-run", "list of fault-forecast"),
    ("cluster balance", "balanced"),
    ("cluster init", "founded-cluster"),
    ("cluster pause-healing", "healing"),
    ("cluster recover", "recovery-plan"),
    ("cluster recover --operator", "recovered-cluster"),
    ("cluster recover --take", "taken-cluster"),
    ("cluster resume-healing", "healing"),
    ("cluster share-key", "node"),
    ("cluster status", "cluster"),
    ("cluster token", "token"),
    ("completions", "nothing"),
    ("debug bundle", "bundle"),
    ("events", "events"),
    ("events --follow", "event, gap"),
    ("exit-codes", "nothing"),
    ("lab cut", "lab"),
    ("lab down", "lab-down"),
    ("lab env", "lab-env"),
    ("lab exec", "nothing"),
    ("lab heal", "lab"),
    ("lab kill", "lab"),
    ("lab pause", "lab"),
    ("lab restart", "lab"),
    ("lab resume", "lab"),
    ("lab start", "lab"),
    ("lab status", "lab"),
    ("lab stop", "lab"),
    ("lab up", "lab"),
    ("lab web", "lab-web"),
    ("man", "manual"),
    ("metrics", "nothing"),
    ("node check", "list of check"),
    ("node drain", "node"),
    ("node drain --dry-run", "drain-plan"),
    ("node join", "joined-node"),
    ("node list", "list of node"),
    ("node readdress", "moved-node"),
    ("node remove", "removed-node"),
    ("node run", "nothing"),
    ("node set", "node"),
    ("node show", "node"),
    ("node undrain", "node"),
    ("op cancel", "ended-operation"),
    ("op cancel --detach", "operation"),
    ("op list", "list of operation"),
    ("op show", "operation"),
    ("op watch", "ended-operation"),
    ("pool add", "pool"),
    ("pool list", "list of pool"),
    ("pool remove", "pool"),
    ("snapshot clone", "cloned"),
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
    ("vm insert", "vm"),
    ("vm screen", "nothing"),
    ("vm export", "vm-file"),
    ("vm list", "list of vm"),
    ("vm failover", "vm"),
    ("vm log", "vm-log"),
    ("vm nic add", "vm"),
    ("vm nic remove", "vm"),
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
    ("vm start", "vm"),
    ("vm stop", "vm"),
    ("vm takeback", "vm"),
    ("vm verify", "vm"),
    ("vm why", "why"),
    ("volume accept", "volume"),
    ("volume attach", "volume"),
    ("volume create", "volume"),
    ("volume delete", "volume"),
    ("volume detach", "volume"),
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
];

pub(super) fn now() -> Promises {
    let mut promises = Promises::default();
    of_command(&Cli::command(), "pollux", &mut promises);
    for (verb, value) in PRINTED {
        promises.say(verb, format_args!("prints {value}"));
    }
    promises.say("a verb that fails", "prints failure");
    for exit in Exit::ALL {
        promises.say(format_args!("exit code {}", exit.code()), format_args!("{exit:?}"));
    }
    promises
}

/// Adds the arguments and options of `command`, called `name`, and of all below it.
pub(super) fn of_command(command: &Command, name: &str, promises: &mut Promises) {
    let positional = command.get_arguments().filter(|arg| arg.is_positional());
    for (arg, place) in positional.zip(1..) {
        let subject = format!("{name} argument {place}");
        promises.say(&subject, value_of(arg));
        of_argument(arg, &subject, promises);
    }
    for arg in command.get_arguments().filter(|arg| !arg.is_positional()) {
        let long = arg.get_long().expect("every flag has a long form");
        let subject = format!("{name} --{long}");
        promises.say(&subject, if arg.get_action().takes_values() { value_of(arg) } else { "a switch".to_owned() });
        for short in arg.get_short().into_iter().chain(arg.get_all_short_aliases().into_iter().flatten()) {
            promises.say(&subject, format_args!("also -{short}"));
        }
        for alias in arg.get_all_aliases().into_iter().flatten() {
            promises.say(&subject, format_args!("also --{alias}"));
        }
        of_argument(arg, &subject, promises);
    }
    for verb in command.get_subcommands() {
        let words = if name == "pollux" { verb.get_name().to_owned() } else { format!("{name} {}", verb.get_name()) };
        for alias in verb.get_all_aliases() {
            promises.say(&words, format_args!("also {alias}"));
        }
        if !verb.has_subcommands() {
            let printed = PRINTED.iter().any(|(known, _)| *known == words);
            assert!(printed, "`pollux {words}` is not in PRINTED: say there what it prints with -o json");
        }
        of_command(verb, &words, promises);
    }
}

fn of_argument(arg: &Arg, subject: &str, promises: &mut Promises) {
    for word in arg.get_possible_values() {
        promises.say(subject, format_args!("\"{}\"", word.get_name()));
    }
    if let Some(variable) = arg.get_env() {
        promises.say(subject, format_args!("or ${}", variable.to_string_lossy()));
    }
    if matches!(arg.get_action(), ArgAction::Append) {
        promises.say(subject, "may be repeated");
    }
    if arg.is_required_set() {
        promises.say(subject, NEEDED);
    }
}

/// The value's kind, as the help names it.
fn value_of(arg: &Arg) -> String {
    arg.get_value_names().unwrap_or_default().iter().map(|name| format!("<{name}>")).collect::<Vec<_>>().join(" ")
}
