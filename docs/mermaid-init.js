// Draws the diagrams in colors that match the book's theme. The script that mdbook-mermaid would
// install here does not work with mdBook 0.5.
(() => {
  const page = document.documentElement;
  const isDark = () => page.matches(".ayu, .coal, .navy");
  const wasDark = isDark();
  mermaid.initialize({ theme: wasDark ? "dark" : "default" });

  // Mermaid replaces the source of each diagram, so only a reload can change the colors.
  const reloadIfChanged = () => isDark() !== wasDark && location.reload();
  new MutationObserver(reloadIfChanged).observe(page, { attributeFilter: ["class"] });
})();
