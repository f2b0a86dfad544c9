//! "Did you mean": the name nearest to one that does not exist.

use pollux_api::{ApiError, ErrorKind, VmView};
use pollux_http::client::ApiClient;

use super::exit::CliError;

/// A name with more differences than this is another name, not a typo.
const TYPOS_MAX: usize = 2;

type Response<T> = Result<T, ApiError>;

/// A VM by its name; the failure suggests a similar one.
pub(crate) async fn find_vm(client: &ApiClient, name: &str) -> Result<VmView, CliError> {
    match client.vm(name).await {
        Ok(vm) => Ok(vm),
        Err(error) => Err(for_vm(client, name, error).await),
    }
}

/// Passes on a response about node `name`; a failure suggests a similar name.
pub(crate) async fn or_similar_node<T>(client: &ApiClient, name: &str, response: Response<T>) -> Result<T, CliError> {
    match response {
        Ok(value) => Ok(value),
        Err(error) => Err(for_node(client, name, error).await),
    }
}

/// Passes on a response about volume `name`; a failure suggests a similar name.
pub(crate) async fn or_similar_volume<T>(client: &ApiClient, name: &str, response: Response<T>) -> Result<T, CliError> {
    match response {
        Ok(value) => Ok(value),
        Err(error) => Err(for_volume(client, name, error).await),
    }
}

/// Converts an error about VM `name`, suggesting the closest name if it does not exist.
pub(crate) async fn for_vm(client: &ApiClient, name: &str, error: ApiError) -> CliError {
    if error.kind != ErrorKind::NotFound {
        return error.into();
    }
    let names = client.vms().await.map(|vms| vms.into_iter().map(|vm| vm.name).collect());
    explain(name, "pollux vm list", names.unwrap_or_default(), error)
}

/// Converts an error about node `name`, suggesting the closest name if it does not exist.
pub(crate) async fn for_node(client: &ApiClient, name: &str, error: ApiError) -> CliError {
    if error.kind != ErrorKind::NotFound {
        return error.into();
    }
    let names = client.nodes().await.map(|nodes| nodes.into_iter().map(|node| node.name).collect());
    explain(name, "pollux node list", names.unwrap_or_default(), error)
}

/// Converts an error about volume `name`, suggesting the closest name if it does not exist.
pub(crate) async fn for_volume(client: &ApiClient, name: &str, error: ApiError) -> CliError {
    if error.kind != ErrorKind::NotFound {
        return error.into();
    }
    let names = client.volumes().await.map(|volumes| volumes.into_iter().map(|volume| volume.name).collect());
    explain(name, "pollux volume list", names.unwrap_or_default(), error)
}

/// Converts an error about pool `place`, suggesting the closest name if it does not exist.
pub(crate) async fn for_pool(client: &ApiClient, place: &str, error: ApiError) -> CliError {
    for_pools(client, &[place.to_owned()], error).await
}

/// A failure about one of these pools: the first that does not exist.
pub(crate) async fn for_pools(client: &ApiClient, places: &[String], error: ApiError) -> CliError {
    if error.kind != ErrorKind::NotFound {
        return error.into();
    }
    let known = client.pools().await.map(|pools| pools.into_iter().map(|pool| pool.place).collect::<Vec<_>>());
    let known = known.unwrap_or_default();
    match places.iter().find(|place| place.contains(':') && !known.contains(place)) {
        Some(wrong) => explain(wrong, "pollux pool list", known, error),
        None => error.into(),
    }
}

impl crate::CliContext {
    /// Converts the result of a request about VM `name`, suggesting a similar name if it does not exist.
    pub(crate) async fn or_suggest_vm<T>(&self, name: &str, result: Result<T, ApiError>) -> Result<T, CliError> {
        match result {
            Ok(value) => Ok(value),
            Err(error) => Err(for_vm(&self.client, name, error).await),
        }
    }
}

fn explain(name: &str, verb: &str, names: Vec<String>, error: ApiError) -> CliError {
    let mut failure = CliError::from(error);
    if names.iter().any(|other| other == name) {
        // Something else that the request names is missing.
        return failure;
    }
    if let Some(near) = nearest(name, &names) {
        failure.todo = format!("did you mean {near}? See `{verb}`");
    } else if failure.todo.is_empty() {
        failure.todo = format!("see `{verb}` for the existing names");
    }
    failure
}

/// The closest name, if the edit distance is small and less than the length of `name`.
fn nearest<'a>(name: &str, names: &'a [String]) -> Option<&'a str> {
    let limit = TYPOS_MAX.min(name.chars().count().saturating_sub(1));
    let distances = names.iter().map(|other| (edit_distance(name, other), other.as_str()));
    distances.filter(|&(count, _)| count > 0 && count <= limit).min().map(|(_, other)| other)
}

/// Optimal string alignment distance: insertions, deletions, substitutions and adjacent swaps.
fn edit_distance(from: &str, to: &str) -> usize {
    let from: Vec<char> = from.chars().collect();
    let to: Vec<char> = to.chars().collect();

    // Each row has the distances from one prefix of `from` to all prefixes of `to`. A swap looks back two rows.
    let mut two_above: Vec<usize> = Vec::new();
    let mut above: Vec<usize> = (0..=to.len()).collect();
    for (line, &old) in from.iter().enumerate() {
        let mut row = vec![line + 1];
        for (column, &new) in to.iter().enumerate() {
            let substitution = above[column] + usize::from(old != new);
            let deletion = above[column + 1] + 1;
            let insertion = row[column] + 1;
            let mut best = substitution.min(deletion).min(insertion);
            let is_swap = line > 0 && column > 0 && old == to[column - 1] && from[line - 1] == new;
            if is_swap {
                best = best.min(two_above[column - 1] + 1);
            }
            row.push(best);
        }
        two_above = std::mem::replace(&mut above, row);
    }
    above[to.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_typo_finds_its_name_and_another_name_does_not() {
        let names = ["web".to_owned(), "database".to_owned(), "n1".to_owned(), "n2".to_owned()];
        assert_eq!(nearest("wbe", &names), Some("web"), "two letters swapped");
        assert_eq!(nearest("datbase", &names), Some("database"), "one missing");
        assert_eq!(nearest("webb", &names), Some("web"), "one too many");
        assert_eq!(nearest("n3", &names), Some("n1"), "the first of those equally near");
        assert_eq!(nearest("mail", &names), None);
        assert_eq!(nearest("x", &names), None, "nothing of it would be left");
    }

    #[test]
    fn the_advice_names_the_nearest_or_where_to_look() {
        let error = || ApiError::new(pollux_api::ErrorCode::VmNotFound, "there is no VM wbe");
        let advice = |names| explain("wbe", "pollux vm list", names, error()).todo;
        assert_eq!(advice(vec!["web".into()]), "did you mean web? See `pollux vm list`");
        assert_eq!(advice(vec![]), "see `pollux vm list` for the existing names");
        let nodes = vec!["n1".into(), "n2".into()];
        assert_eq!(explain("n1", "pollux node list", nodes, error()).todo, "", "the node exists");
    }
}
