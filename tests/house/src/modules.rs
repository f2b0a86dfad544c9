//! The modules of a package, from its source.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use syn::{
    Attribute, GenericArgument, ItemFn, ItemMod, ItemUse, PathArguments, Type, UseTree,
    visit::{self, Visit},
};

/// Modules with those that they use.
type Uses = BTreeMap<String, BTreeSet<String>>;

/// Violations of the source rules in one package. Test code is ignored.
#[derive(Debug)]
pub struct Findings {
    /// Dependency cycles between the top-level modules.
    pub cycles: BTreeSet<Vec<String>>,
    /// Modules that have a `Result` whose error is a `String` or a `&str`.
    pub string_errors: BTreeSet<String>,
}

/// Parses the library in `src`.
///
/// # Panics
/// If the source cannot be read.
#[must_use]
pub fn inspect(src: &Path) -> Findings {
    let mut reader = Reader { folder: src.to_owned(), ..Reader::default() };
    reader.read(&src.join("lib.rs"));
    let string_errors = std::mem::take(&mut reader.string_errors);
    let uses = reader.uses();
    let reached: Uses = uses.keys().map(|module| (module.clone(), reached_from(module, &uses))).collect();
    let circle = |(module, there): (&String, &BTreeSet<String>)| -> Vec<String> {
        let leads_back = |other: &&String| reached.get(*other).is_some_and(|back| back.contains(module));
        there.iter().filter(leads_back).cloned().collect()
    };
    Findings { cycles: reached.iter().map(circle).filter(|circle| !circle.is_empty()).collect(), string_errors }
}

fn reached_from(module: &str, uses: &Uses) -> BTreeSet<String> {
    let (mut reached, mut next) = (BTreeSet::new(), vec![module]);
    while let Some(module) = next.pop() {
        for used in uses.get(module).into_iter().flatten() {
            if reached.insert(used.clone()) {
                next.push(used);
            }
        }
    }
    reached
}

/// Reads the source from the package's root on.
#[derive(Debug, Default)]
struct Reader {
    /// The module that is being read, by its names from the root on.
    here: Vec<String>,
    /// The folder of the modules below it.
    folder: PathBuf,
    /// The modules right below the root.
    tops: BTreeSet<String>,
    /// Names that the root has from a module: `pub use module::Name`.
    lent: BTreeMap<String, String>,
    /// For each path into this package: the top module that names it, and the first name of the path.
    named: Vec<(String, String)>,
    string_errors: BTreeSet<String>,
}

impl Reader {
    fn read(&mut self, file: &Path) {
        let text = fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        let source = syn::parse_file(&text).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        self.visit_file(&source);
    }

    fn uses(self) -> Uses {
        let Self { tops, lent, named, .. } = self;
        let mut uses = Uses::new();
        for (from, name) in named {
            let to = if tops.contains(&name) { Some(name) } else { lent.get(&name).cloned() };
            if let Some(to) = to.filter(|to| *to != from && tops.contains(to)) {
                uses.entry(from).or_default().insert(to);
            }
        }
        uses
    }

    /// Notes a path that the current module names, if it leads into this package.
    fn note(&mut self, path: &[String]) {
        let Some(from) = self.here.first().cloned() else { return };
        let mut whole = match path.first().map(String::as_str) {
            Some("crate") => Vec::new(),
            Some("self" | "super") => self.here.clone(),
            _ => return,
        };
        let is_step = |name: &&String| matches!(name.as_str(), "crate" | "self" | "super");
        for step in path.iter().take_while(is_step) {
            if step == "super" {
                whole.pop();
            }
        }
        whole.extend(path.iter().skip_while(is_step).cloned());
        self.named.extend(whole.into_iter().next().map(|name| (from, name)));
    }
}

impl<'ast> Visit<'ast> for Reader {
    fn visit_item_mod(&mut self, module: &'ast ItemMod) {
        if is_test(&module.attrs) {
            return;
        }
        let name = module.ident.to_string();
        if self.here.is_empty() {
            self.tops.insert(name.clone());
        }
        self.folder.push(&name);
        self.here.push(name);
        if let Some((_, items)) = &module.content {
            items.iter().for_each(|item| self.visit_item(item));
        } else {
            let flat = self.folder.with_extension("rs");
            let file = if flat.exists() { flat } else { self.folder.join("mod.rs") };
            self.read(&file);
        }
        self.here.pop();
        self.folder.pop();
    }

    fn visit_item_fn(&mut self, function: &'ast ItemFn) {
        if !is_test(&function.attrs) {
            visit::visit_item_fn(self, function);
        }
    }

    fn visit_item_use(&mut self, item: &'ast ItemUse) {
        if is_test(&item.attrs) {
            return;
        }
        let mut paths = Vec::new();
        flatten(&item.tree, &mut Vec::new(), &mut paths);
        for (path, name) in paths {
            self.note(&path);
            if self.here.is_empty()
                && let Some(module) = path.into_iter().find(|step| !["crate", "self"].contains(&step.as_str()))
            {
                self.lent.insert(name, module);
            }
        }
    }

    fn visit_path(&mut self, path: &'ast syn::Path) {
        let names: Vec<String> = path.segments.iter().map(|segment| segment.ident.to_string()).collect();
        self.note(&names);
        if let Some(last) = path.segments.last().filter(|last| last.ident == "Result")
            && let PathArguments::AngleBracketed(generics) = &last.arguments
            && let Some(GenericArgument::Type(error)) = generics.args.get(1)
            && is_string(error)
        {
            self.string_errors.insert(self.here.join("::"));
        }
        visit::visit_path(self, path);
    }
}

fn is_string(ty: &Type) -> bool {
    let ty = if let Type::Reference(reference) = ty { &reference.elem } else { ty };
    matches!(ty, Type::Path(named) if named.path.is_ident("String") || named.path.is_ident("str"))
}

fn is_test(attributes: &[Attribute]) -> bool {
    attributes
        .iter()
        .any(|it| it.path().is_ident("cfg") && it.parse_args::<syn::Path>().is_ok_and(|of| of.is_ident("test")))
}

/// Takes an import apart: the path of each thing, and the name that it gets.
fn flatten(tree: &UseTree, above: &mut Vec<String>, paths: &mut Vec<(Vec<String>, String)>) {
    let mut add = |last: &syn::Ident, name: &syn::Ident| {
        let path = above.iter().cloned().chain([last.to_string()]).collect();
        paths.push((path, name.to_string()));
    };
    match tree {
        UseTree::Name(it) => add(&it.ident, &it.ident),
        UseTree::Rename(it) => add(&it.ident, &it.rename),
        UseTree::Glob(_) => paths.push((above.clone(), String::new())),
        UseTree::Path(it) => {
            above.push(it.ident.to_string());
            flatten(&it.tree, above, paths);
            above.pop();
        }
        UseTree::Group(it) => it.items.iter().for_each(|tree| flatten(tree, above, paths)),
    }
}
