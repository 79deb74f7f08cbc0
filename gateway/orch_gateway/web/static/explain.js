// The chain of causes behind an object's state.
export const Explanation = () => null;
