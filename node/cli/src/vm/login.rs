//! Checks that the instructions for a new VM's cloud-init are any, and let somebody log in.

use pollux_seed::user_data;
use serde_json::Value;

use crate::exit::Failure;

/// Fields of those that give somebody a key or a password, or may do so by a command.
const WAYS_IN: [&str; 15] = [
    "ssh_authorized_keys",
    "ssh_import_id",
    "password",
    "passwd",
    "plain_text_passwd",
    "hashed_passwd",
    "chpasswd",
    "bootcmd",
    "runcmd",
    "write_files",
    "snap",
    "ansible",
    "chef",
    "puppet",
    "salt_minion",
];

/// Said of a VM that nobody can log in to, unless its image has a password.
const NOBODY: &str =
    "nobody gets a key or a password for the new VM; without one in its image nobody can log in (see --ssh-key)";
/// Said where others than the owner of the key can log in.
const KEY_IS_IDLE: &str = "nobody gets the key of --ssh-key: it is for the image's own user, whom the `users:` of --cloud-init leaves out; with \
                           `- default` there he is made, too";

/// Checks a user's instructions. `has_key`: the image's own user gets a key. Returns what the user should know.
///
/// # Errors
/// cloud-init would ignore the instructions, or the only key.
pub(crate) fn check(has_key: bool, text: &str) -> Result<Option<&'static str>, Failure> {
    let config = match user_data::config(text) {
        Some(config) => config.map_err(Failure::invalid)?,
        None if text.is_empty() => Value::Null,
        // Scripts can do anything.
        None => return Ok(None),
    };
    if !config.is_object() && !config.is_null() {
        return Err(Failure::usage(
            "cloud-init ignores it: after the first line it takes fields, such as `packages: [nginx]`",
        ));
    }
    match (has_key, has_default_user(&config) || root_may_log_in(&config), lets_in(&config)) {
        (true, true, _) | (false, _, true) => Ok(None),
        (false, _, false) => Ok(Some(NOBODY)),
        // Scripts give the same key to every VM, also to one whose users bring their own.
        (true, false, true) => Ok(Some(KEY_IS_IDLE)),
        (true, false, false) => Err(Failure::usage(
            "the key of --ssh-key is for the image's own user, whom its `users:` leaves out; add `- default` there, or \
                                     give those users keys by `ssh_authorized_keys:`",
        )),
    }
}

/// True if the image's own user is made. `users:` replaces the list in which cloud-init has him, and `user:` adds him again.
fn has_default_user(config: &Value) -> bool {
    match config.get("users") {
        None => true,
        Some(_) if config.get("user").is_some_and(|user| !user.is_null()) => true,
        Some(Value::Object(users)) => users.get("default").is_some_and(|wanted| wanted.as_bool() != Some(false)),
        Some(users) => is_default(users),
    }
}

/// True if root gets the key as well. By default he gets it with a command that only says who else may log in.
fn root_may_log_in(config: &Value) -> bool {
    config.get("disable_root").is_some_and(|off| off.as_bool() == Some(false) || off.as_i64() == Some(0))
}

/// True if this part of a list of users means the image's own.
fn is_default(users: &Value) -> bool {
    match users {
        Value::String(names) => names.split(',').any(|name| name.trim() == "default"),
        Value::Array(users) => users.iter().any(is_default),
        // One without a name is about him.
        Value::Object(user) => user.get("name").is_none_or(|name| name.as_str() == Some("default")),
        Value::Null | Value::Bool(_) | Value::Number(_) => false,
    }
}

fn lets_in(config: &Value) -> bool {
    match config {
        Value::Object(fields) => {
            fields.iter().any(|(name, value)| WAYS_IN.contains(&name.replace('-', "_").as_str()) || lets_in(value))
        }
        Value::Array(items) => items.iter().any(lets_in),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checked(has_key: bool, config: &str) -> Result<Option<&'static str>, Failure> {
        check(has_key, &format!("#cloud-config\n{config}\n"))
    }

    #[test]
    fn instructions_that_cloud_init_would_ignore_are_refused() {
        for (config, told) in [
            ("packages: [nginx", "no YAML"),
            ("runcmd: \"echo", "no YAML"),
            ("- nginx", "`packages: [nginx]`"),
            ("packages nginx", "`packages: [nginx]`"),
        ] {
            assert!(checked(true, config).unwrap_err().message.contains(told), "{config}");
        }
        for config in [
            "",
            "{}",
            "---\npackages: [nginx]",
            "packages: [a]\npackages: [b]",
            "write_files:\n- {path: /a, content: !!binary f0VMRgIB, permissions: 0644}",
            "a: &a {b: 1}\nc: {<<: *a, 22: x}",
        ] {
            assert_eq!(checked(true, config), Ok(None), "{config}");
        }
        assert_eq!(check(true, "#!/bin/sh\n: [\n"), Ok(None));
        assert_eq!(check(true, "#cloud-config-archive\n- {type: text/cloud-config, content: x}\n"), Ok(None));
    }

    #[test]
    fn a_key_needs_the_user_to_whom_it_belongs() {
        for config in [
            "users: []",
            "users:",
            "users: [{name: bob}]",
            "users: {bob: {}}",
            "users: [bob]",
            "users: {default: false}",
        ] {
            assert!(checked(true, config).unwrap_err().message.contains("- default"), "{config}");
            assert!(checked(false, config).is_ok(), "{config}");
        }
        for config in [
            "users: [default, {name: bob}]",
            "users: bob,default",
            "users: [{name: default, shell: /bin/sh}]",
            "users: [{shell: /bin/sh}]",
            "users: {default: true}",
            "user: bob\nusers: []",
            "users: []\ndisable_root: false",
        ] {
            assert_eq!(checked(true, config), Ok(None), "{config}");
        }
    }

    #[test]
    fn a_key_beside_users_with_keys_of_their_own_is_in_nobodys_way() {
        for config in [
            "users: [{name: bob, ssh_authorized_keys: [x]}]",
            "users: [{name: bob}]\nruncmd: [./keys]",
            "users: [{name: bob}]\nansible: {pull: {url: x, playbook_name: keys.yml}}",
        ] {
            assert_eq!(checked(true, config), Ok(Some(KEY_IS_IDLE)), "{config}");
        }
    }

    #[test]
    fn it_is_noticed_that_nobody_can_log_in() {
        assert_eq!(check(false, ""), Ok(Some(NOBODY)));
        assert_eq!(checked(false, "packages: [nginx]"), Ok(Some(NOBODY)));
        assert_eq!(checked(false, "users: [default, {name: bob}]"), Ok(Some(NOBODY)));
        for config in ["password: x", "users: [{name: bob, ssh-authorized-keys: [x]}]", "runcmd: [passwd -d root]"] {
            assert_eq!(checked(false, config), Ok(None), "{config}");
        }
        assert_eq!(check(false, "#!/bin/sh\n"), Ok(None), "who knows");
    }
}
