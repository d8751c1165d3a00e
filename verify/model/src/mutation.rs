//! Mutations. Each breaks one protocol rule on purpose, to show that the rule is needed and that the search finds the
//! resulting violation.

use crate::Violation;

/// A mutation, and the search that catches it.
#[derive(Debug)]
pub struct MutationInfo {
    pub name: &'static str,
    pub description: &'static str,
    pub options: &'static str,
    /// The violation that the search finds first with these options.
    pub violation: Violation,
}

/// Defines a model's `Mutation` enum from entries of the form `Name: "options" => Violation`.
macro_rules! mutations {
    ($(#[doc = $description:literal] $name:ident: $options:literal => $violation:ident,)*) => {
        /// A deliberately broken rule.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Mutation {
            $(#[doc = $description] $name,)*
        }

        impl Mutation {
            pub const ALL: &[$crate::MutationInfo] = &[$($crate::MutationInfo {
                name: stringify!($name),
                description: $description,
                options: $options,
                violation: $crate::Violation::$violation,
            },)*];
        }

        impl std::str::FromStr for Mutation {
            type Err = ();

            fn from_str(name: &str) -> Result<Self, ()> {
                match name {
                    $(stringify!($name) => Ok(Self::$name),)*
                    _ => Err(()),
                }
            }
        }
    };
}
pub(crate) use mutations;
