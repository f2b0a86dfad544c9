//! `pollux completions`: shell completions, generated from the CLI definition.
//!
//! Only the daemon knows the names of VMs, nodes, pools and volumes. On every Tab the script requests them with
//! `--names`, which [`name_completion`] handles; elsewhere it falls back to static completion.

use clap::{Args, CommandFactory, ValueEnum};
use clap_complete::Shell;

use super::{Cli, CliContext, exit::CliError, name_completion, output};

pub(crate) const INSTALL_HELP: &str = "\
Install the completions, and repeat this after each upgrade:
  pollux completions bash > /usr/share/bash-completion/completions/pollux
  pollux completions zsh > /usr/local/share/zsh/site-functions/_pollux
  pollux completions fish > /usr/share/fish/vendor_completions.d/pollux.fish
For this shell only:
  source <(pollux completions bash)";

/// Completes names in bash, which treats a colon as a word break and completes only what follows.
const BASH: &str = r#"
_pollux_or_names() {
    local names typed="${COMP_LINE:0:COMP_POINT}"
    if names=$("$1" completions --names "$typed" 2> /dev/null); then
        local IFS=$'\n'
        typed="${typed##*[[:space:]=]}"
        COMPREPLY=($(compgen -W "$names" -- "$typed"))
        COMPREPLY=("${COMPREPLY[@]#"${typed%"${typed##*:}"}"}")
        # No files instead.
        compopt +o default +o bashdefault 2> /dev/null
    else
        _pollux "$@"
    fi
}
"#;

/// Names of options' values that clap_complete does not escape for zsh.
const VALUES_WITH_COLON: [&str; 2] = ["NODE:POOL", "ADDRESS:PORT"];
/// Offers names in zsh, and files where no name belongs.
const ZSH: &str = r#"
_pollux_names() {
    local names
    if names=$(command pollux completions --names "$LBUFFER" 2> /dev/null); then
        compadd -- ${(f)names}
    else
        _default
    fi
}
"#;

/// The same in fish.
const FISH: &str = r#"
function __pollux_names
    command pollux completions --names (commandline -cp | string collect) 2> /dev/null
end
function __pollux_names_or_files
    __pollux_names
    or __fish_complete_path (commandline -ct)
end
complete -c pollux -n '__pollux_names > /dev/null' -f -a '(__pollux_names)'
"#;

/// Arguments of `completions`.
#[derive(Debug, Args)]
pub(crate) struct CompletionsArgs {
    /// The shell to print a completion script for.
    #[arg(required_unless_present = "names")]
    pub(super) shell: Option<CompletionShell>,
    /// Print the names that can complete this command line.
    #[arg(long, value_name = "LINE", hide = true, allow_hyphen_values = true, conflicts_with = "shell")]
    names: Option<String>,
}

/// Supported shells.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum CompletionShell {
    Bash,
    Zsh,
    Fish,
}

pub(crate) async fn run(context: &CliContext, verb: &CompletionsArgs) -> Result<(), CliError> {
    if let Some(shell) = verb.shell {
        return output::emit(&script(shell));
    }
    // Stale state is good enough, and available without a quorum.
    let client = context.client.clone().stale();
    match name_completion::complete(verb.names.as_deref().unwrap_or_default(), &client).await {
        Some(names) => output::emit(&names),
        None => Err(CliError::usage("no name of a VM, node, pool or volume belongs there")),
    }
}

fn script(shell: CompletionShell) -> String {
    match shell {
        CompletionShell::Bash => {
            generate(Shell::Bash).replace("complete -F _pollux ", "complete -F _pollux_or_names ") + BASH
        }
        CompletionShell::Zsh => {
            // The colon in a value's name would end it.
            let mut script = generate(Shell::Zsh);
            for value in VALUES_WITH_COLON {
                let escaped = value.replace(':', "\\:");
                script = script.replace(&format!(":{value}:"), &format!(":{escaped}:"));
            }
            // The script runs when loaded, so its helpers must be defined first.
            let begins = "\n_pollux() {";
            script.replace(":_default'", ":_pollux_names'").replacen(begins, &format!("{ZSH}{begins}"), 1)
        }
        CompletionShell::Fish => {
            generate(Shell::Fish).replace(" -r\n", " -r -f -a '(__pollux_names_or_files)'\n") + FISH
        }
    }
}

fn generate(shell: Shell) -> String {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "pollux", &mut script);
    String::from_utf8_lossy(&script).into_owned()
}

#[cfg(test)]
mod tests {
    use std::{
        io::Write,
        process::{Command, Stdio},
    };

    use super::*;

    #[test]
    fn every_shell_completes_every_command() {
        for shell in CompletionShell::value_variants() {
            let script = script(*shell);
            for noun in Cli::command().get_subcommands() {
                for verb in noun.get_subcommands().chain([noun]) {
                    assert!(script.contains(verb.get_name()), "{shell:?} does not complete {}", verb.get_name());
                }
            }
        }
    }

    /// The completions that bash offers after these words.
    fn bash_completions(words: &[&str]) -> String {
        let mut bash = Command::new("bash").arg("-s").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let last = words[words.len() - 1];
        let before = words[words.len() - 2];
        let ask = format!(
            "COMP_WORDS=({}) COMP_CWORD={}; _pollux pollux '{last}' '{before}'; echo \"${{COMPREPLY[@]}}\"",
            words.join(" "),
            words.len() - 1
        );
        let mut input = bash.stdin.take().unwrap();
        input.write_all(script(CompletionShell::Bash).as_bytes()).unwrap();
        input.write_all(ask.as_bytes()).unwrap();
        drop(input);
        String::from_utf8(bash.wait_with_output().unwrap().stdout).unwrap().trim().to_owned()
    }

    #[test]
    fn bash_completes_verbs_flags_and_values() {
        assert_eq!(bash_completions(&["pollux", "vm", "mig"]), "migrate");
        assert_eq!(bash_completions(&["pollux", "vm", "migrate", "--max-bl"]), "--max-blackout");
        assert_eq!(bash_completions(&["pollux", "node", "list", "-o", "y"]), "yaml");
        assert_eq!(bash_completions(&["pollux", "completions", "f"]), "fish");
        assert_eq!(bash_completions(&["pollux", "vm", "nonsense"]), "");
    }

    #[test]
    fn every_shell_asks_for_names_where_they_belong() {
        let bash = script(CompletionShell::Bash);
        assert!(bash.contains("complete -F _pollux_or_names ") && !bash.contains("complete -F _pollux "), "{bash}");
        let zsh = script(CompletionShell::Zsh);
        assert!(zsh.contains(":NODE\\:POOL:_pollux_names'") && !zsh.contains(":_default'"), "{zsh}");
        assert!(zsh.find("\n_pollux_names() {") < zsh.find("\n_pollux() {"));
        let fish = script(CompletionShell::Fish);
        assert!(fish.contains(" -l to ") && !fish.lines().any(|line| line.ends_with(" -r")), "{fish}");
    }
}
