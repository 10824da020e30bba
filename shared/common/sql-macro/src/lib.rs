//! Implements `maniac_sql::sql!`, which documents and tests the behaviour.
//!
//! A declarative macro cannot see the variables that a format string captures, as in `"{name}"`.
//! This crate finds those names. Which types may appear in SQL is left to the function that `sql!`
//! passes to [`checked_format!`].

#![warn(missing_docs)]

use proc_macro::{Delimiter, Group, Ident, Span, TokenStream, TokenTree};

/// Expands to a `format!` that passes each argument and captured variable through a function.
///
/// The input is `(function) ("format string") (argument) (name = argument) ...`.
#[proc_macro]
pub fn checked_format(input: TokenStream) -> TokenStream {
    let mut groups = input.into_iter().map(contents);
    let check = groups.next().expect("the path of a function");
    let template = groups.next().expect("a format string").remove(0);
    let mut captures = placeholder_names(&template.to_string());

    // `push` appends `, name = check(&(value))` to the arguments of `format!`.
    let mut arguments = TokenStream::from(template.clone());
    let mut push = |name: Option<&Ident>, value: &[TokenTree]| {
        arguments.extend(tokens(","));
        if let Some(name) = name {
            arguments.extend([TokenTree::from(name.clone())]);
            arguments.extend(tokens("="));
        }
        let mut reference = tokens("&");
        reference.extend([parenthesized(value.iter().cloned().collect())]);
        arguments.extend(check.iter().cloned().chain([parenthesized(reference)]));
    };

    // An explicit `name = value` takes the place of a captured variable.
    for argument in groups {
        match argument.as_slice() {
            // The second test distinguishes `name = value` from the expression `name == value`.
            [TokenTree::Ident(name), sign, value @ ..]
                if is_equals(sign) && !is_equals(&value[0]) =>
            {
                let text = name.to_string();
                captures.retain(|capture| *capture != text);
                push(Some(name), value);
            }
            value => push(None, value),
        }
    }

    for capture in captures {
        // The span of the format string makes the name resolve in the caller's scope.
        let variable = Ident::new(&capture, template.span());
        push(
            Some(&Ident::new(&capture, Span::call_site())),
            &[variable.into()],
        );
    }

    let mut output = tokens("::std::format!");
    output.extend([parenthesized(arguments)]);
    output
}

/// Returns the distinct names in the placeholders of a format string, given as source text.
fn placeholder_names(template: &str) -> Vec<String> {
    let mut names = Vec::new();
    // `{{` is an escaped brace, which begins no placeholder.
    for placeholder in template.replace("{{", "").split('{').skip(1) {
        let name: String = placeholder
            .chars()
            .take_while(|c| c.is_alphanumeric() || *c == '_')
            .collect();
        // An empty name or a number refers to a positional argument.
        if name.starts_with(|c: char| !c.is_ascii_digit()) && !names.contains(&name) {
            names.push(name);
        }
    }
    names
}

/// Returns the tokens in a group, without the invisible groups that `macro_rules!` adds.
fn contents(tree: TokenTree) -> Vec<TokenTree> {
    let TokenTree::Group(group) = tree else {
        return vec![tree];
    };
    let mut inner: Vec<TokenTree> = group.stream().into_iter().collect();
    match inner.as_slice() {
        [TokenTree::Group(only)] if only.delimiter() == Delimiter::None => {
            contents(inner.remove(0))
        }
        _ => inner,
    }
}

fn is_equals(tree: &TokenTree) -> bool {
    matches!(tree, TokenTree::Punct(sign) if *sign == '=')
}

fn tokens(source: &str) -> TokenStream {
    source.parse().expect("valid tokens")
}

fn parenthesized(inner: TokenStream) -> TokenTree {
    Group::new(Delimiter::Parenthesis, inner).into()
}
