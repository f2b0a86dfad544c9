//! Builds a package's module graph from its source.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use syn::{
    Attribute, GenericArgument, Ident, ImplItemFn, Item, ItemConst, ItemEnum, ItemFn, ItemMod, ItemStruct, ItemTrait,
    ItemType, ItemUse, PathArguments, Signature, Type, UseTree, Visibility,
    visit::{self, Visit},
};

/// Each module with the modules it uses.
type ModuleGraph = BTreeMap<String, BTreeSet<String>>;

/// Violations of the source rules in one package. Test code is ignored.
#[derive(Debug)]
pub struct ModuleViolations {
    /// Dependency cycles between the top-level modules.
    pub cycles: BTreeSet<Vec<String>>,
    /// Modules that have a `Result` whose error is a `String` or a `&str`.
    pub string_errors: BTreeSet<String>,
    /// Public types, traits, functions and constants without a doc comment.
    pub undocumented: BTreeSet<String>,
}

/// Parses the library in `src`.
///
/// # Panics
/// If the source cannot be read.
#[must_use]
pub fn inspect(src: &Path) -> ModuleViolations {
    let mut reader = ModuleGraphBuilder { folder: src.to_owned(), ..ModuleGraphBuilder::default() };
    reader.read(&src.join("lib.rs"));
    let string_errors = std::mem::take(&mut reader.string_errors);
    let undocumented = std::mem::take(&mut reader.undocumented);
    let uses = reader.into_graph();
    let reached: ModuleGraph = uses.keys().map(|module| (module.clone(), reachable_from(module, &uses))).collect();
    let cycle = |(module, there): (&String, &BTreeSet<String>)| -> Vec<String> {
        let leads_back = |other: &&String| reached.get(*other).is_some_and(|back| back.contains(module));
        there.iter().filter(leads_back).cloned().collect()
    };
    let cycles = reached.iter().map(cycle).filter(|cycle| !cycle.is_empty()).collect();
    ModuleViolations { cycles, string_errors, undocumented }
}

fn reachable_from(module: &str, uses: &ModuleGraph) -> BTreeSet<String> {
    let mut reached = BTreeSet::new();
    let mut next = vec![module];
    while let Some(module) = next.pop() {
        for used in uses.get(module).into_iter().flatten() {
            if reached.insert(used.clone()) {
                next.push(used);
            }
        }
    }
    reached
}

/// Walks the source from the crate root.
#[derive(Debug, Default)]
struct ModuleGraphBuilder {
    /// Path of the current module.
    current: Vec<String>,
    /// The folder of the modules below it.
    folder: PathBuf,
    /// The modules right below the root.
    top_modules: BTreeSet<String>,
    /// Top-level modules that only declare others. Each of their members counts as a module of its own.
    groups: BTreeSet<String>,
    /// Names that the root re-exports, with their paths.
    reexports: BTreeMap<String, Vec<String>>,
    /// Each path into this package, after the module that uses it.
    references: Vec<(Vec<String>, Vec<String>)>,
    string_errors: BTreeSet<String>,
    undocumented: BTreeSet<String>,
}

impl ModuleGraphBuilder {
    fn read(&mut self, file: &Path) {
        let text = fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        let source = syn::parse_file(&text).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        if let [name] = &self.current[..]
            && source.items.iter().all(|item| matches!(item, Item::Mod(_)))
        {
            self.groups.insert(name.clone());
        }
        self.visit_file(&source);
    }

    fn into_graph(self) -> ModuleGraph {
        let module = |path: &[String]| match path {
            [group, member, ..] if self.groups.contains(group) => Some(format!("{group}::{member}")),
            _ => self.top_modules.get(path.first()?).cloned(),
        };
        let mut uses = ModuleGraph::new();
        for (from, path) in &self.references {
            let to = module(path).or_else(|| module(self.reexports.get(path.first()?)?));
            if let Some((from, to)) = module(from).zip(to).filter(|(from, to)| from != to) {
                uses.entry(from).or_default().insert(to);
            }
        }
        uses
    }

    fn check_documented(&mut self, visibility: &Visibility, attributes: &[Attribute], name: &Ident) {
        let is_public = matches!(visibility, Visibility::Public(_));
        let is_documented = attributes.iter().any(|attribute| attribute.path().is_ident("doc"));
        if is_public && !is_documented && !is_test(attributes) {
            self.undocumented.insert(format!("{}::{name}", self.current.join("::")));
        }
    }

    /// Notes a path that the current module names, if it leads into this package.
    fn record_path(&mut self, path: &[String]) {
        let mut resolved = match path.first().map(String::as_str) {
            Some("crate") => Vec::new(),
            Some("self" | "super") => self.current.clone(),
            _ => return,
        };
        let is_step = |name: &&String| matches!(name.as_str(), "crate" | "self" | "super");
        for step in path.iter().take_while(is_step) {
            if step == "super" {
                resolved.pop();
            }
        }
        resolved.extend(path.iter().skip_while(is_step).cloned());
        self.references.push((self.current.clone(), resolved));
    }
}

impl<'ast> Visit<'ast> for ModuleGraphBuilder {
    fn visit_item(&mut self, item: &'ast Item) {
        if let Item::Struct(ItemStruct { vis, attrs, ident, .. })
        | Item::Enum(ItemEnum { vis, attrs, ident, .. })
        | Item::Trait(ItemTrait { vis, attrs, ident, .. })
        | Item::Type(ItemType { vis, attrs, ident, .. })
        | Item::Const(ItemConst { vis, attrs, ident, .. })
        | Item::Fn(ItemFn { vis, attrs, sig: Signature { ident, .. }, .. }) = item
        {
            self.check_documented(vis, attrs, ident);
        }
        visit::visit_item(self, item);
    }

    fn visit_impl_item_fn(&mut self, method: &'ast ImplItemFn) {
        self.check_documented(&method.vis, &method.attrs, &method.sig.ident);
        visit::visit_impl_item_fn(self, method);
    }

    fn visit_item_mod(&mut self, module: &'ast ItemMod) {
        if is_test(&module.attrs) {
            return;
        }
        let name = module.ident.to_string();
        if self.current.is_empty() {
            self.top_modules.insert(name.clone());
        }
        self.folder.push(&name);
        self.current.push(name);
        if let Some((_, items)) = &module.content {
            items.iter().for_each(|item| self.visit_item(item));
        } else {
            let flat = self.folder.with_extension("rs");
            let file = if flat.exists() { flat } else { self.folder.join("mod.rs") };
            self.read(&file);
        }
        self.current.pop();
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
            self.record_path(&path);
            if self.current.is_empty() {
                self.reexports
                    .insert(name, path.into_iter().filter(|step| step != "crate" && step != "self").collect());
            }
        }
    }

    fn visit_path(&mut self, path: &'ast syn::Path) {
        let names: Vec<String> = path.segments.iter().map(|segment| segment.ident.to_string()).collect();
        self.record_path(&names);
        if let Some(last) = path.segments.last().filter(|last| last.ident == "Result")
            && let PathArguments::AngleBracketed(generics) = &last.arguments
            && let Some(GenericArgument::Type(error)) = generics.args.get(1)
            && is_string(error)
        {
            self.string_errors.insert(self.current.join("::"));
        }
        visit::visit_path(self, path);
    }
}

fn is_string(ty: &Type) -> bool {
    let ty = if let Type::Reference(reference) = ty { &reference.elem } else { ty };
    matches!(ty, Type::Path(named) if named.path.is_ident("String") || named.path.is_ident("str"))
}

fn is_test(attributes: &[Attribute]) -> bool {
    attributes.iter().any(|attribute| {
        attribute.path().is_ident("cfg") && attribute.parse_args::<syn::Path>().is_ok_and(|of| of.is_ident("test"))
    })
}

/// Flattens an import into the path and local name of each item.
fn flatten(tree: &UseTree, prefix: &mut Vec<String>, paths: &mut Vec<(Vec<String>, String)>) {
    let mut add = |last: &Ident, name: &Ident| {
        let path = prefix.iter().cloned().chain([last.to_string()]).collect();
        paths.push((path, name.to_string()));
    };
    match tree {
        UseTree::Name(name) => add(&name.ident, &name.ident),
        UseTree::Rename(rename) => add(&rename.ident, &rename.rename),
        UseTree::Glob(_) => paths.push((prefix.clone(), String::new())),
        UseTree::Path(path) => {
            prefix.push(path.ident.to_string());
            flatten(&path.tree, prefix, paths);
            prefix.pop();
        }
        UseTree::Group(group) => group.items.iter().for_each(|tree| flatten(tree, prefix, paths)),
    }
}
