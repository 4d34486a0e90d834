//! Finds the types of entity rows and their policies in the source code.

use syn::{
    Expr, ImplItem, ItemImpl, ItemMod, Macro, Token, Type, punctuated::Punctuated, visit::Visit,
};

use super::sources::production_sources;

/// An implementation of the trait `Row`, written by hand or with `impl_row!`.
pub(crate) struct RowType {
    /// The path of the file, relative to the repository.
    pub(crate) path: String,
    pub(crate) name: String,
    /// The name of the `RowPolicy`, or an empty string if the policy is not a plain name.
    pub(crate) policy: String,
    /// Whether `impl_row!` implements the trait.
    pub(crate) uses_macro: bool,
}

/// Collects the row types of the file with this path.
struct Collector<'a>(&'a str, Vec<RowType>);

impl Collector<'_> {
    fn add(&mut self, row: &syn::Path, policy: Option<&Expr>, uses_macro: bool) {
        let policy = if let Some(Expr::Path(it)) = policy { name(&it.path) } else { "".into() };
        self.1.push(RowType { path: self.0.to_owned(), name: name(row), policy, uses_macro });
    }
}

impl Visit<'_> for Collector<'_> {
    fn visit_item_mod(&mut self, module: &ItemMod) {
        if module.ident != "tests" {
            syn::visit::visit_item_mod(self, module);
        }
    }

    fn visit_item_impl(&mut self, block: &ItemImpl) {
        if block.trait_.as_ref().is_some_and(|(path, _)| name(path) == "Row") {
            let Type::Path(row) = &*block.self_ty else { panic!("a row type should have a name") };
            let policy = block.items.iter().find_map(|item| match item {
                ImplItem::Const(constant) if constant.ident == "POLICY" => Some(&constant.expr),
                _ => None,
            });
            self.add(&row.path, policy, false);
        }
        syn::visit::visit_item_impl(self, block);
    }

    fn visit_macro(&mut self, call: &Macro) {
        if name(&call.path) == "impl_row" {
            let parser = Punctuated::<Expr, Token![,]>::parse_terminated;
            let arguments = call.parse_body_with(parser).unwrap();
            let Expr::Path(row) = &arguments[0] else { panic!("a row type should have a name") };
            self.add(&row.path, Some(&arguments[1]), true);
        }
    }
}

/// Returns the last segment of a path.
fn name(path: &syn::Path) -> String {
    path.segments.last().unwrap().ident.to_string()
}

/// Returns the row types of one file, except for those of its tests.
pub(crate) fn parse_row_types(path: &str, source: &str) -> Vec<RowType> {
    let mut collector = Collector(path, Vec::new());
    collector.visit_file(&syn::parse_file(source).unwrap());
    collector.1
}

/// Returns all row types of the production code.
pub(crate) fn production_row_types() -> Vec<RowType> {
    let may_have_rows = |text: &str| text.contains("Row") || text.contains("impl_row");
    let sources = production_sources().into_iter().filter(|(_, text)| may_have_rows(text));
    sources.flat_map(|(path, source)| parse_row_types(&path, &source)).collect()
}
