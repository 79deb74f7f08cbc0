// Parts of the web UI that are loaded when first shown. Parts that are useful without a connection must not be.
import { Failure, Loading } from "./parts.js";
import { html, signal, useEffect } from "./vendor/preact.js";

const NOT_LOADED = { message: "cannot load this view", advice: "reload the page" };

/** Stands for the component `name` of the module that `load` imports. */
export function onDemand(load, name) {
  const component = signal(() => html`<${Loading} />`);
  return (props) => {
    useEffect(() => {
      load().then(
        (module) => (component.value = module[name]),
        () => (component.value = () => html`<${Failure} error=${NOT_LOADED} />`),
      );
    }, []);
    return html`<${component.value} ...${props} />`;
  };
}
