// `.ci/lint` copies this file beside the packages that it installs, and runs ESLint in the repository's root.
import js from "@eslint/js";
import { defineConfig } from "eslint/config";
import globals from "globals";
import typescript from "typescript-eslint";

const PAGES = ["console/src/**", "src/**"];

export default defineConfig(
  { files: ["**/*.{js,mjs,cjs,jsx,ts,mts,cts,tsx}", "**/!(*.*)"], extends: [js.configs.recommended] },
  { files: ["**/*.{ts,mts,cts,tsx}"], extends: [typescript.configs.recommended] },
  { files: ["**/*.jsx"], languageOptions: { parserOptions: { ecmaFeatures: { jsx: true } } } },
  { ignores: PAGES, languageOptions: { globals: globals.node } },
  // The browser's checks run in Node, and hand some of their functions to a page.
  { files: [...PAGES, "tests/browser/**"], languageOptions: { globals: globals.browser } },
);
