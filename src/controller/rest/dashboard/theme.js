// Light or dark, before anything is painted: as the system has it, until the button says otherwise.
"use strict";
{
  const system = matchMedia("(prefers-color-scheme: dark)");
  const themeNow = () => document.documentElement.dataset.theme ?? (system.matches ? "dark" : "light");

  const chosen = localStorage.getItem("drigs-theme");
  if (chosen) document.documentElement.dataset.theme = chosen;

  document.addEventListener("click", (event) => {
    if (!event.target.closest("#theme")) return;
    const theme = themeNow() === "dark" ? "light" : "dark";
    document.documentElement.dataset.theme = theme;
    localStorage.setItem("drigs-theme", theme);
  });
}
