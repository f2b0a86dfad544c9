//! Orders names as people do: `web-2` before `web-10`.

/// A part of a name. Numbers sort before text, as digits do.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum NamePart<'a> {
    /// Without leading zeros, so that the longer one is the larger, however many digits it has.
    Number {
        length: usize,
        digits: &'a [u8],
    },
    Text(&'a [u8]),
}

/// The key by which a name is sorted.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct NaturalKey<'a> {
    parts: Vec<NamePart<'a>>,
    /// Decides between `a1` and `a01`.
    name: &'a str,
}

impl<'a> NaturalKey<'a> {
    /// The key of `name`.
    #[must_use]
    pub fn of(name: &'a str) -> Self {
        let part = |run: &'a [u8]| {
            if !run[0].is_ascii_digit() {
                return NamePart::Text(run);
            }
            let zeros = run.iter().take_while(|digit| **digit == b'0').count();
            NamePart::Number { length: run.len() - zeros, digits: &run[zeros..] }
        };
        let runs = name.as_bytes().chunk_by(|left, right| left.is_ascii_digit() == right.is_ascii_digit());
        Self { parts: runs.map(part).collect(), name }
    }
}

/// `objects` in the natural order of their names. The API has another order, because its pages rely on it.
pub fn naturally_sorted<T>(objects: impl Into<Vec<T>>, name: impl Fn(&T) -> &String) -> Vec<T> {
    // The keys borrow from the objects, which therefore cannot move while they are compared.
    let objects = objects.into();
    let mut order = Vec::from_iter(0..objects.len());
    order.sort_by_cached_key(|index| NaturalKey::of(name(&objects[*index])));

    let mut objects = Vec::from_iter(objects.into_iter().map(Some));
    order.into_iter().filter_map(|index| objects[index].take()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_anywhere_in_a_name_sort_by_value() {
        let names = ["", "db", "r2-web9", "r2-web10", "r10-web1", "web", "web-02", "web-2", "web-10", "web-a"];
        assert!(names.is_sorted_by(|left, right| NaturalKey::of(left) < NaturalKey::of(right)));
    }
}
