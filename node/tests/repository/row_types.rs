//! Finds the types of entity rows and their policies in the source code.

use syn::{Expr, ImplItem, ItemImpl, ItemMod, Type, visit::Visit};

use super::sources::production_sources;

/// An implementation of the trait `Row`.
pub(crate) struct RowType {
    /// The path of the file, relative to the repository.
    pub(crate) path: String,
    pub(crate) name: String,
    /// The name of the `RowPolicy`, or an empty string if the policy is not a plain name.
    pub(crate) policy: String,
}

/// Collects the row types of the file with this path.
struct Collector<'a>(&'a str, Vec<RowType>);

impl Visit<'_> for Collector<'_> {
    fn visit_item_mod(&mut self, module: &ItemMod) {
        if module.ident != "tests" {
            syn::visit::visit_item_mod(self, module);
        }
    }

    fn visit_item_impl(&mut self, block: &ItemImpl) {
        let name = |path: &syn::Path| path.segments.last().unwrap().ident.to_string();
        if block.trait_.as_ref().is_some_and(|(_, path, _)| name(path) == "Row") {
            let Type::Path(row) = &*block.self_ty else { panic!("a row type should have a name") };
            let policy = block.items.iter().find_map(|item| match item {
                ImplItem::Const(constant) if constant.ident == "POLICY" => Some(&constant.expr),
                _ => None,
            });
            let policy = if let Some(Expr::Path(it)) = policy { name(&it.path) } else { "".into() };
            self.1.push(RowType { path: self.0.to_owned(), name: name(&row.path), policy });
        }
        syn::visit::visit_item_impl(self, block);
    }
}

/// Returns the row types of one file, except for those of its tests.
pub(crate) fn parse_row_types(path: &str, source: &str) -> Vec<RowType> {
    let mut collector = Collector(path, Vec::new());
    collector.visit_file(&syn::parse_file(source).unwrap());
    collector.1
}

/// Returns all row types of the production code.
pub(crate) fn production_row_types() -> Vec<RowType> {
    let sources = production_sources().into_iter().filter(|(_, text)| text.contains("Row"));
    sources.flat_map(|(path, source)| parse_row_types(&path, &source)).collect()
}
