//! Formats the names of objects: lists for messages, and the names of copies.

/// Number of names in a sentence; the others are counted.
const LISTED_MAX: usize = 5;

/// Returns `VM web`, `VMs db and web` or, for many, `VMs a, b, c, d, e and 3 more`. Without names, an empty text.
pub(crate) fn format_names<'a>(what: &str, names: impl IntoIterator<Item = &'a str>) -> String {
    let names: Vec<&str> = names.into_iter().collect();
    let (shown, more) = names.split_at(names.len().min(LISTED_MAX));
    let list = match (shown, more.len()) {
        ([], _) => return String::new(),
        ([one], 0) => return format!("{what} {one}"),
        ([first @ .., last], 0) => format!("{} and {last}", first.join(", ")),
        (all, more) => format!("{} and {more} more", all.join(", ")),
    };
    format!("{what}s {list}")
}

/// The name of a copied volume: `web-data` of VM `web` is `copy-data` of VM `copy`.
pub(crate) fn derived_volume_name(volume: &str, vm: &str, to: &str) -> String {
    match volume.strip_prefix(vm) {
        Some(rest) => format!("{to}{rest}"),
        None => format!("{to}-{volume}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_are_named_and_the_rest_is_counted() {
        let all = ["a", "b", "c", "d", "e", "f", "g"];
        let list_of = |count: usize| format_names("VM", all[..count].iter().copied());
        assert_eq!([list_of(0), list_of(1), list_of(3)], ["", "VM a", "VMs a, b and c"]);
        assert_eq!(list_of(7), "VMs a, b, c, d, e and 2 more");
    }
}
