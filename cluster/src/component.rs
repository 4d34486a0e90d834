//! Declares the components of a node, which hold handles to the other components that they use.

/// Declares a struct and its constructors. `new` returns the struct in an `Arc`, and `unshared`
/// returns it by value.
///
/// The fields in the first block are the dependencies. The constructors take a reference to each of
/// them, in the same order, and clone it.
///
/// The fields in the optional `state` block start with their default, or with the value after `=`.
/// That value may use the dependencies and the earlier fields.
macro_rules! component {
    (
        $(#[$doc:meta])*
        $visibility:vis struct $name:ident {
            $($(#[$dependency_doc:meta])* $dependency_vis:vis $dependency:ident: $handle:ty,)*
        } $(state {
            $($(#[$field_doc:meta])* $field_vis:vis $field:ident: $type:ty $(= $value:expr)?,)*
        })?
    ) => {
        $(#[$doc])*
        $visibility struct $name {
            $($(#[$dependency_doc])* $dependency_vis $dependency: $handle,)*
            $($($(#[$field_doc])* $field_vis $field: $type,)*)?
        }

        impl $name {
            $visibility fn unshared($($dependency: &$handle),*) -> Self {
                $($(let $field: $type = value_or_default!($($value)?);)*)?
                Self { $($dependency: Clone::clone($dependency),)* $($($field,)*)? }
            }

            #[allow(dead_code, reason = "some components have only one owner")]
            $visibility fn new($($dependency: &$handle),*) -> std::sync::Arc<Self> {
                std::sync::Arc::new(Self::unshared($($dependency),*))
            }
        }
    };
}

macro_rules! value_or_default {
    () => {
        Default::default()
    };
    ($value:expr) => {
        $value
    };
}
